package keycmd

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/top"
)

// errNoHost wraps the error of a connection that does not lead to the admin service of a host.
type errNoHost struct{ error }

// showStores shows the stores of a host.
func (c *topCommand) showStores(ctx context.Context, p *command.Program) error {
	client := &c.client
	conn, err := client.ConnectHost(ctx)
	if err != nil {
		return errNoHost{err}
	}
	defer conn.Close()
	if c.query.Prefix != "" || c.html != "" || c.flags.Given("window") {
		return command.UsageError("a PREFIX, --html and --window are for one store: connect with a certificate of that store")
	}
	stores := &top.Stores{Client: adminpb.NewStoresClient(conn), Machine: top.Name(client.HostMachine), Timeout: client.SurveyTimeout()}
	stores.Flags = client.ConnectionFlags()
	if c.flags.Given("limit") {
		stores.Limit = c.query.Limit
	}
	report, err := stores.Collect(ctx)
	switch _, live := c.screen(p); {
	case err != nil:
		return err
	case c.json:
		return display.WriteJSON(p.Stdout, report)
	case live:
		err := stores.Run(ctx, report, c.interval)
		if !errors.Is(err, top.ErrNoTerminal) {
			return err
		}
		fmt.Fprintf(p.Stderr, "keelson: top: %v\n", err)
	}
	return stores.WriteTable(p.Stdout, report)
}
