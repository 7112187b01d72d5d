package healthcmd

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
)

// Status is "keelson status".
var Status = &command.Command{
	Name:    "status",
	Brief:   "is it well? What to do",
	Summary: "Say whether a store is well, and what to do if it is not.",
	Examples: [2]string{
		"keelson status",
		"keelson status --endpoints https://10.0.0.1:2379 --cacert ca.crt -w json",
	},
	Usage: []string{"[flags]"},
	Details: `The command tests four promises: the store serves, survives a restart, survives the loss of any one machine, and can be restored.
It also prints the members, the size against the quota, the free disk, and each condition with its remedy. It asks all members, needs no
majority, and changes no revision. The tests have five seconds, or --command-timeout. See docs/every-day/status.md.

The exit code is 0 if all members have answered, no promise is broken or not known, and no condition holds. Otherwise it is 1.
Advice, such as a missing backup, does not count.`,
	Synonyms:  []string{"health", "doctor"},
	NewRunner: func() command.Runner { return new(statusCommand) },
}

type statusCommand struct {
	report string
	client flaggroup.Client
	socket string
}

func (c *statusCommand) Define(f *command.Flags) {
	f.Server("--admin-socket PATH", "show the 'keelson host' that has this socket, and all its stores. So does an administrator's certificate", &c.socket)
	f.Output("one object, with sizes in bytes", command.FormatTable)
	f.Own("--report FILE", "also write a new .tar.gz for a bug report: versions, flags, conditions, metrics and profiles", &c.report)
	c.client.UsualTimeout = "--dial-timeout"
	c.client.FindsLocal = true
	c.client.Define(f)
}

func (c *statusCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	switch onHost, err := c.client.UsesSocket(c.socket); {
	case err != nil:
		return err
	case onHost:
		return c.runOnHost(ctx, p, c.socket)
	case p.Flags.Given("report") && (c.report == "" || c.report == "-"):
		return command.UsageError("--report needs the name of a new file, such as report.tar.gz")
	}
	s, err := c.collect(ctx)
	if host, found := errors.AsType[flaggroup.HostError](err); found {
		return c.runOnHost(ctx, p, host.Socket)
	}
	if err != nil {
		return err
	}
	if s.Promises == nil {
		s.Promises = unproved(s.Conditions)
	}
	if c.client.MayBeAdministrator(s.cause) {
		switch host := c.askHost(ctx, ""); {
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
	return p.Verdict(s, s.Well)
}

var errReportOfHost = command.UsageError("--report is for a server, or for one store of a host. For the host, send its log and the output of 'keelson status -w json'")

func (c *statusCommand) runOnHost(ctx context.Context, p *command.Program, socket string) error {
	if p.Flags.Given("report") {
		return errReportOfHost
	}
	host := c.askHost(ctx, socket)
	return p.Verdict(host, host.Well)
}

// collect asks the servers. If none answers, that is a status too.
func (c *statusCommand) collect(ctx context.Context) (*storeStatus, error) {
	c.client.NeedsLeaderToLogIn = true
	o, err := c.client.Survey()
	if err != nil {
		return statusIfWaiting(&c.client, err)
	}
	o.ProveFor = o.Timeout
	overviews, servers, err := o.WithOlderServers().Overviews(ctx)
	if err != nil {
		return explainSilence(&c.client, unanswered(err)), ctx.Err()
	}
	return newStatus(overviews, servers, o.Flags), nil
}
