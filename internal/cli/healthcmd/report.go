package healthcmd

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/status/bundle"
	"github.com/keelson-io/keelson/internal/status/top"
)

// printWithReport is "keelson status --report". The standard output and the exit code are those of the status.
func (c *statusCommand) printWithReport(ctx context.Context, p *command.Program, s *storeStatus) error {
	if err := p.Result(s, s.String()); err != nil {
		return err
	}
	gaps, err := c.writeReport(ctx, s)
	if err != nil {
		return fmt.Errorf("--report: %w", err)
	}
	p.Note("", "Wrote "+c.report+", a tar file with gzip. It has no values or secrets, but it names hosts, paths and some keys.")
	for _, g := range gaps {
		p.Note(fmt.Sprintf("From %s it lacks %s: %s.", g.Server, g.What, g.Why))
	}
	if !s.Well {
		return command.ErrReported
	}
	return nil
}

func (c *statusCommand) writeReport(ctx context.Context, s *storeStatus) ([]bundle.Gap, error) {
	servers, err := c.client.Survey()
	if waiting, ok := errors.AsType[resolve.WaitingError](err); ok { // the status has its conditions
		servers.Endpoints = []string{waiting.Server.Endpoint()}
		servers.Dial = func(context.Context, string) (top.Conn, error) { return nil, waiting }
	} else if err != nil {
		return nil, err
	}
	f, err := os.OpenFile(c.report, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600) // a file that exists may have other readers
	if err != nil {
		return nil, err
	}
	gaps, err := bundle.Write(ctx, f, servers, s)
	if err = errors.Join(err, f.Close()); err != nil {
		return nil, errors.Join(err, os.Remove(c.report))
	}
	return gaps, nil
}
