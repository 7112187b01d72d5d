package cli

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/status/reclaim"
)

// Reclaim is "keelson reclaim".
var Reclaim = &command.Command{
	Name:    "reclaim",
	Brief:   "free up disk space",
	Summary: "Free the space that old versions use, so that a full store accepts writes again.",
	Examples: [2]string{
		"keelson reclaim --dry-run",
		"keelson reclaim --endpoints https://10.0.0.1:2379 --cacert ca.crt -w json",
	},
	Usage: []string{"[flags]"},
	Details: `The command compacts the store, defragments one member at a time, and disarms the NOSPACE alarm if enough space is
free. It deletes no current key. It keeps the last five minutes of history for watchers, unless that history takes too much space.
If authentication is enabled, the command needs the role root.

The exit code is 1 if a member had to be skipped, or if the store is still short of space. The command then says what to do next.`,
	NewRunner: func() command.Runner { return new(reclaimCommand) },
}

type reclaimCommand struct {
	client resolve.Client
	dryRun bool
	upTo   int64
}

func (c *reclaimCommand) Define(f *command.Flags) {
	f.Own("--up-to REVISION", "compact up to this revision, however recent it is, and no further", &c.upTo)
	f.DryRun("say what would be done", &c.dryRun)
	f.Output("one object, with sizes in bytes")
	c.client.Bulk = true
	c.client.UsualTimeout = reclaim.DefaultTimeout.String()
	c.client.Define(f)
}

func (c *reclaimCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if p.Flags.Given("up-to") && c.upTo < 1 {
		return command.UsageError("--up-to must be at least 1")
	}
	servers, err := c.client.Survey()
	if err != nil {
		return err
	}
	o := reclaim.Options{Servers: servers, DryRun: c.dryRun, UpTo: c.upTo, Timeout: c.client.CommandTimeout}
	if command.IsTerminal(p.Stderr) {
		o.Progress = func(step string) { p.Note(step + "…") }
	}
	result, err := reclaim.Run(ctx, o)
	if c.client.MayBeAdministrator(err) {
		return fmt.Errorf("%w. With an administrator's certificate of a host, use 'keelson store reclaim NAME'", err)
	}
	if err != nil {
		return err
	}
	return p.Verdict(result, result.Done)
}
