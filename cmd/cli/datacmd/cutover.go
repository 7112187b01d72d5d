package datacmd

import (
	"context"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/standby/cutover"
)

// Cutover is "keelson cutover".
var Cutover = &command.Command{
	Name:    "cutover",
	Brief:   "switch over to a standby",
	Summary: "Switch over from the source to its standby, while the clients keep running.",
	Examples: [2]string{
		"keelson cutover --local --dry-run",
		"keelson cutover --endpoints https://10.0.1.1:2379 --cacert ca.crt --yes",
	},
	Usage: []string{"[flags]"},
	Details: `A standby is a cluster whose servers run with --standby-of. It replicates from a running etcd or Keelson, the
source, and forwards its clients' requests there. A cutover makes the standby the owner of the data: the standby handles the
requests itself from then on. Point all clients at the standby first. Give this command the endpoints and certificates of the
standby, not of the source.

The command refuses while a server of the standby has a problem such as a nearly full disk or a failing backup. It also refuses
while the standby has stricter limits than the source, such as a lower --max-txn-ops, and names the flags to change.

It refuses too while clients still use the source directly. To detect such clients, it checks the source for watch streams,
and for writes in the last 15 seconds, that did not come from the standby. It then compares all keys, which may take minutes,
shows its plan, and asks for confirmation. The standby then blocks writes on the source by raising the CORRUPT alarm there,
catches up, and takes over the leases. The clients' writes pause briefly during these steps. If the steps take longer than
--max-pause, the cutover is canceled, and the source stays the owner.

If the source is lost, --accept-loss lets the standby take over without it. Writes that the standby has not copied are lost. The
revision is raised, so that all clients relist.

The exit code is 0 only if the standby is now the owner. With --dry-run, it is 0 if a cutover is possible.`,
	Synonyms:  []string{"switchover", "failover"},
	NewRunner: func() command.Runner { return new(cutoverCommand) },
}

type cutoverCommand struct {
	client resolve.Client
	opts   cutover.Options
	yes    bool
}

func (c *cutoverCommand) Define(f *command.Flags) {
	o := &c.opts
	o.MaxPause = cutover.DefaultMaxPause
	f.DryRun("make all checks, show the plan", &o.DryRun)
	f.Own("--yes", "do not ask for confirmation", &c.yes)
	f.Own("--max-pause DURATION", fmt.Sprintf("cancel the cutover if writes would pause for longer than this (at most 1m); %v if not given", o.MaxPause), &o.MaxPause)
	f.Own("--ignore-clients", "continue even if clients use the source directly, or a server of the standby is unreachable", &o.IgnoreClients)
	f.Own("--accept-loss", "take over from a source that is lost. Writes that were not copied yet are lost too", &o.AcceptLoss)
	f.Output("one object")
	c.client.UsualTimeout = cutover.DefaultTimeout.String()
	c.client.Define(f)
}

func (c *cutoverCommand) Run(ctx context.Context, p *command.Program, _ []string) (err error) {
	o := c.opts
	if o.MaxPause < time.Millisecond || o.MaxPause > cutover.LongestPause {
		return command.UsageError("--max-pause must be from 1ms to 1m")
	}
	if o.Dialer, err = c.client.Dialer(); err != nil {
		return err
	}
	if bar := p.Progress(); bar.Terminal() {
		o.Progress = bar.Set
	}
	o.Confirm = func(plan *cutover.Result) (asked bool, _ error) {
		p.Note(plan.Plan()...)
		if c.yes {
			return false, nil
		}
		return true, p.Confirm(ctx)
	}
	result, err := cutover.Run(ctx, o)
	if err != nil {
		return err
	}
	return p.Verdict(result, result.Good())
}
