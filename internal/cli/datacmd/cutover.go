package datacmd

import (
	"context"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/client/cutover"
)

// Cutover is "keelson cutover".
var Cutover = &command.Command{
	Name:    "cutover",
	Brief:   "make a standby the owner",
	Summary: "Make a standby the owner of its store, while the clients keep running.",
	Examples: [2]string{
		"keelson cutover --local --dry-run",
		"keelson cutover --endpoints https://10.0.1.1:2379 --cacert ca.crt --yes",
	},
	Usage: []string{"[flags]"},
	Details: `A standby is a store whose servers run with --standby-of. Point all clients at it first. The client flags name the
standby, and not its source.

The command refuses while clients use the source directly: it looks at the watch streams, and at the writes of the last 15 seconds.
It compares all keys, which may take minutes, shows its plan, and asks. The standby then holds writes for a moment, fences the
source with the alarm CORRUPT, catches up, and takes the leases over. If that takes too long, the source stays the owner.

With --accept-loss the standby goes on without a source that is lost. Writes that it has not copied are lost too. The revision is
raised, so all clients list again.

The exit code is 0 only if the standby is the owner, or could become it with --dry-run.`,
	Synonyms:  []string{"switchover", "failover"},
	NewRunner: func() command.Runner { return new(cutoverCommand) },
}

type cutoverCommand struct {
	client flaggroup.Client
	opts   cutover.Options
	yes    bool
}

func (c *cutoverCommand) Define(f *command.Flags) {
	o := &c.opts
	o.MaxPause = cutover.DefaultMaxPause
	f.DryRun("make all checks, show the plan", &o.DryRun)
	f.Own("--yes", "do not ask", &c.yes)
	f.Own("--max-pause DURATION", fmt.Sprintf("give up if writes would wait longer, up to 1m; %v if not given", o.MaxPause), &o.MaxPause)
	f.Own("--ignore-clients", "go on although clients use the source directly, or a server of the standby cannot be asked", &o.IgnoreClients)
	f.Own("--accept-loss", "go on without the source, which is lost, and lose the writes that were not copied", &o.AcceptLoss)
	f.Output("one object")
	c.client.FindsLocal = true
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
