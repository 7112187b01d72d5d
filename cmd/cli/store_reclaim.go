package cli

import (
	"context"
	"encoding/json"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/reclaim"
)

// StoreReclaim is "keelson store reclaim".
var StoreReclaim = &command.Command{
	Name:    "store reclaim",
	Summary: "Free the space that a store's old versions use, so that it accepts writes again.",
	Examples: [2]string{
		"keelson store reclaim red --dry-run",
		"keelson store reclaim red",
	},
	Usage: []string{"NAME [flags]"},
	Details: `The host does what 'keelson reclaim' does, but you need no certificate or password for the store. The store must be
active (not suspended or deleted). It loses old versions, but no current key. The exit code is 1 if the store is still short of
space afterwards.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeReclaimCommand) },
}

type storeReclaimCommand struct {
	resolve.Host
	dryRun bool
	upTo   int64
}

func (c *storeReclaimCommand) Define(f *command.Flags) {
	f.Own("--up-to REVISION", "compact up to this revision, however recent it is, and no further", &c.upTo)
	f.DryRun("say what would be done", &c.dryRun)
	f.Output("one object, with sizes in bytes")
	c.CommandTimeout = reclaim.DefaultTimeout
	c.Destructive = true // a compaction cannot be undone
	c.Host.Define(f)
}

func (c *storeReclaimCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if p.Flags.Given("up-to") && c.upTo < 1 {
		return command.UsageError("--up-to must be at least 1")
	}
	result := new(reclaim.Result)
	err := c.Call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		resp, err := host.Reclaim(ctx, &adminpb.StoreReclaimRequest{Name: args[0], DryRun: c.dryRun, UpTo: c.upTo})
		if err != nil {
			return err
		}
		return json.Unmarshal(resp.Result, result)
	})
	if err != nil {
		return err
	}
	for i, problem := range result.Problems {
		result.Problems[i].SetPlan(problem.Plan.Connected(c.ConnectionFlags()))
	}
	return p.Verdict(result, result.Done)
}
