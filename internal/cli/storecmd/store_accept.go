package storecmd

import (
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/client/top"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// StoreAccept is "keelson store accept".
var StoreAccept = &command.Command{
	Name:    "store accept",
	Summary: "Let a store go on with the settings and the data that it has now.",
	Examples: [2]string{
		"keelson store accept red --dry-run",
		"keelson store accept red",
	},
	Usage: []string{"NAME [flags]"},
	Details: `This ends the conditions catalog_went_back and writes_lost on all hosts. Read 'keelson store show NAME' first: it lists what
was lost. Make those changes again that you still want, because a client that a lost change had removed is admitted again
afterwards.

If writes were lost, the new revision is far above every one that clients have seen, and is compacted. So all clients list
again. 'keelson store restore' may bring those writes back instead.

The command also ends newer_catalog. The backup then takes this host's entry, or notes that the store is gone if the host
has none.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeAcceptCommand) },
}

type storeAcceptCommand struct {
	storeChange
	dryRun bool
}

func (c *storeAcceptCommand) Define(f *command.Flags) {
	f.DryRun("say what would be given up", &c.dryRun)
	c.storeChange.Define(f)
}

func (c *storeAcceptCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	name := args[0]
	if c.dryRun {
		return c.preview(ctx, p, name)
	}
	return c.Call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		resp, err := host.Accept(ctx, &adminpb.StoreRequest{Name: name})
		if err != nil {
			return err
		}
		result := map[string]any{
			"changed": resp.Changed, "store": storeAsJSON(resp.Store), "revision": resp.Revision,
			"lost_changes": append([]string{}, resp.LostChanges...),
		}
		switch {
		case !resp.Changed:
			return p.Result(result, fmt.Sprintf("the store %s has no loss to accept", name))
		case resp.Store == nil:
			return p.Result(result, fmt.Sprintf("gave up the store %s. Its folder stays in the backup", name))
		}
		lines := []string{fmt.Sprintf("the store %s goes on with what it has, and is %s", name, storeState(resp.Store))}
		for _, change := range resp.LostChanges {
			lines = append(lines, "not made again: "+printable.Escape(change))
		}
		if resp.Revision > 0 {
			lines = append(lines, display.RaisedLine(resp.Revision))
		}
		return p.Result(result, strings.Join(lines, "\n"))
	})
}

// conditionLines describes the states of a store that need an operator. The flags lead a remedy to the host.
func conditionLines(s *adminpb.StoreInfo, flags []string) (text string) {
	for _, c := range s.GetConditions() {
		text += storeLine("condition", top.NewHostCondition(s.Name, c, flags).String())
	}
	for _, c := range s.GetAdvice() {
		text += storeLine("advice", top.NewHostCondition(s.Name, c, flags).String())
	}
	return text
}

// conditionNames returns the names of a store's conditions, separated by commas.
func conditionNames(s *adminpb.StoreInfo) string {
	var names []string
	for _, c := range s.GetConditions() {
		names = append(names, printable.Name(c.Name))
	}
	return strings.Join(names, ",")
}
