package healthcmd

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/resolve"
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
		switch host := c.askHost(ctx); {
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
	host := c.askHost(ctx)
	return p.Verdict(host, host.Well)
}
