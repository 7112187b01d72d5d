package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/status/survey"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/server/remedy"
)

// Status is "keelson status".
var Status = &command.Command{
	Name:    "status",
	Brief:   "check health, show fixes",
	Summary: "Show whether a cluster is healthy, and how to fix it if it is not.",
	Examples: [2]string{
		"keelson status",
		"keelson status --endpoints https://10.0.0.1:2379 --cacert ca.crt -w json",
	},
	Usage: []string{"[flags]"},
	Details: `The command makes four checks, called promises: that the store serves requests, would survive a restart, would
survive the loss of any one machine, and can be restored. It also prints the machines, the size and the quota, the free disk space,
and each condition (a problem that Keelson has detected) with its fix. It queries all machines, works without quorum, and does not
change the revision. The checks time out after five seconds, or after --command-timeout. See docs/every-day/status.md.

The exit code is 0 if all members have responded, no promise is broken or unknown, and no condition is active. Otherwise it is 1.
Conditions that are only advice, such as a missing backup, do not affect the exit code.`,
	Synonyms:  []string{"health", "doctor"},
	NewRunner: func() command.Runner { return new(statusCommand) },
}

type statusCommand struct {
	report string
	client resolve.Client
}

func (c *statusCommand) Define(f *command.Flags) {
	f.Server("--admin-socket PATH", "show the 'keelson host' that listens on this socket, and all its stores. Over the network, use a host administrator's certificate instead", &c.client.Socket)
	f.Output("one object, with sizes in bytes", command.FormatTable)
	f.Own("--report FILE", "also write a new .tar.gz for a bug report: versions, flags, conditions, metrics and profiles", &c.report)
	c.client.UsualTimeout = "--dial-timeout"
	c.client.Define(f)
}

func (c *statusCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if p.Flags.Given("report") && (c.report == "" || c.report == "-") {
		return command.UsageError("--report needs the name of a new file, such as report.tar.gz")
	}
	s, err := c.collect(ctx, p)
	if errors.Is(err, resolve.ErrHost) {
		return c.runOnHost(ctx, p)
	}
	if err != nil {
		return err
	}
	if c.client.MayBeAdministrator(s.cause) {
		switch host := c.askHost(ctx, p); {
		case host.Error != "":
		case c.report != "":
			return errReportOfHost
		default:
			return p.Verdict(host, host.Well)
		}
	}
	if c.report != "" {
		return c.printWithReport(ctx, p, s)
	}
	s.screen.colours = showsColours(p)
	return p.Verdict(s, s.Well)
}

var errReportOfHost = command.UsageError("--report is for a server, or for one store of a host. For the host, send its log and the output of 'keelson status -w json'")

func (c *statusCommand) runOnHost(ctx context.Context, p *command.Program) error {
	if p.Flags.Given("report") {
		return errReportOfHost
	}
	host := c.askHost(ctx, p)
	return p.Verdict(host, host.Well)
}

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

func (c *statusCommand) writeReport(ctx context.Context, s *storeStatus) ([]survey.BundleGap, error) {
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
	gaps, err := survey.WriteBundle(ctx, f, servers, s)
	if err = errors.Join(err, f.Close()); err != nil {
		return nil, errors.Join(err, os.Remove(c.report))
	}
	return gaps, nil
}

// The code below gathers the picture. If no server answers at a client port, it looks at this machine, and asks the others with its key.

// collect returns the status. If no server answers, that is a status too.
func (c *statusCommand) collect(ctx context.Context, p *command.Program) (*storeStatus, error) {
	c.client.NeedsLeaderToLogIn = true
	e := survey.Begin(p.Machine)
	o, err := c.client.Survey()
	waiting, waits := errors.AsType[resolve.WaitingError](err)
	switch {
	case waits:
		c.askThrough(ctx, p, e, waiting.Server)
		addService(ctx, p, e, waiting.Server)
		return newStatus(picture.Compose(*e), c.client.ConnectionFlags()), ctx.Err()
	case errors.Is(err, resolve.ErrNoServer) && c.askStopped(ctx, p, e):
		return newStatus(picture.Compose(*e), c.client.ConnectionFlags()), ctx.Err()
	case errors.Is(err, resolve.ErrNoServer):
		return nil, errors.New(absence(ctx, p, err.Error()))
	case err != nil:
		return nil, err
	}
	if err = survey.AsClient(ctx, e, o.WithEtcd()); err != nil {
		return c.explainSilence(ctx, p, e, err), ctx.Err()
	}
	c.addRunningService(ctx, p, e)
	return newStatus(picture.Compose(*e), o.Flags), nil
}

// explainSilence returns the status of a store whose servers have not answered. It may look at this machine even if an endpoint is given,
// as it is in the chart's pod. But it uses the machine's key only in place of the credentials of --local.
func (c *statusCommand) explainSilence(ctx context.Context, p *command.Program, e *picture.Evidence, silence error) *storeStatus {
	var note string
	client := &c.client
	if m, err := resolve.For(p.Flags).Search(); err == nil {
		server := m.At(client.EndpointList())
		switch {
		case server != nil && (client.FoundLocal() || server.Waits()):
			c.askThrough(ctx, p, e, server)
		case server != nil:
			e.Here = hereOf(server)
		case len(m.Servers) == 0 && !client.NamesEndpoints() && c.askStopped(ctx, p, e):
			return newStatus(picture.Compose(*e), []string{"--local"})
		}
		switch {
		case client.FoundLocal() && !client.VerifiesLocal(), server != nil && server.Waits():
		case len(m.Servers) == 1:
			line := remedy.Words(append([]string{"keelson", "status"}, client.LocalFlags(m.Servers[0])...))
			note = fmt.Sprintf("To ask %v on this machine, run:\n  %s", m.Servers[0], line)
		case len(m.Servers) == 0 && !client.NamesEndpoints():
			note = absence(ctx, p, m.Absence("endpoints"))
		}
	}
	s := newStatus(picture.Compose(*e), client.ConnectionFlags())
	if e.Here != nil && e.Here.Self.Spare {
		return s
	}
	if e.Here != nil && e.Here.Self.Waits == "" && len(e.Overviews) == 0 { // the error says more than its row
		s.Members, s.doubts = []memberStatus{}, nil
	}
	if s.addSilence(silence); note != "" {
		s.Notes = append(s.Notes, note)
	}
	return s
}

// askThrough adds a server on this machine that does not answer at its client port.
func (c *statusCommand) askThrough(ctx context.Context, p *command.Program, e *picture.Evidence, server *resolve.Server) {
	e.Here = hereOf(server)
	c.askWithKey(ctx, p, e, server.Settings.PKIDir)
}

// hereOf returns what a server's info file and TLS files say.
func hereOf(server *resolve.Server) *picture.Here {
	self := &picture.Self{Spare: server.Spare, Conditions: server.CurrentConditions(time.Now())}
	if server.Waits() {
		self.Waits = server.Reason
	}
	return &picture.Here{Name: server.Name, Self: self}
}

// askWithKey returns the name of this machine, or "" if the directory cannot be used. The next start reports why.
func (c *statusCommand) askWithKey(ctx context.Context, p *command.Program, e *picture.Evidence, pkiDir string) (name string) {
	if pkiDir == "" {
		return ""
	}
	dir, err := pki.Open(pkiDir, p.Machine)
	if err != nil {
		return ""
	}
	if !dir.Evicted() {
		survey.AsMachine(ctx, e, dir, c.client.SurveyTimeout())
	}
	return dir.Self().Name
}
