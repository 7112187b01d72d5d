package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// StoreAccept is "keelson store accept".
var StoreAccept = &command.Command{
	Name:    "store accept",
	Summary: "Accept that a store has lost settings or writes, and let it continue with what it has now.",
	Examples: [2]string{
		"keelson store accept red --dry-run",
		"keelson store accept red",
	},
	Usage: []string{"NAME [flags]"},
	Details: `The command clears the conditions catalog_went_back (changes to the store's settings were lost) and writes_lost on all
hosts. Run 'keelson store show NAME' first: it lists what was lost. Repeat any lost change that you still want. For example, if a
lost change had removed a client, that client is admitted again after this command.

If writes were lost, the command raises the revision far above every revision that clients have seen, and compacts up to the new
revision, so that all clients relist. 'keelson store restore' may be able to recover those writes instead.

The command also clears the condition newer_catalog, which means that the backup has newer settings for the store than the host.
In that case, the host's settings replace those in the backup. If the host does not have the store at all, the store is recorded
as gone in the backup.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeAcceptCommand) },
}

type storeAcceptCommand struct {
	storeChange
	dryRun bool
}

func (c *storeAcceptCommand) Define(f *command.Flags) {
	f.DryRun("say what would be lost", &c.dryRun)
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
			return p.Result(result, fmt.Sprintf("accepted the loss of the store %s. Its folder stays in the backup", name))
		}
		lines := []string{fmt.Sprintf("the store %s continues with what it has, and is %s", name, storeState(resp.Store))}
		for _, change := range resp.LostChanges {
			lines = append(lines, "lost and not reapplied: "+human.Escape(change))
		}
		if resp.Revision > 0 {
			lines = append(lines, display.RaisedLine(resp.Revision))
		}
		return p.Result(result, strings.Join(lines, "\n"))
	})
}

// conditionLines shows a store's conditions as keelson status does. The flags lead a remedy to the host.
func conditionLines(s *adminpb.StoreInfo, flags []string) (text string) {
	for _, m := range slices.Concat(s.GetConditions(), s.GetAdvice()) {
		text += "\n" + screen{}.condition(health.FromStoreMessage(m).Connected(flags), "")
	}
	return text
}

// conditionNames returns the names of a store's conditions, separated by commas.
func conditionNames(s *adminpb.StoreInfo) string {
	var names []string
	for _, c := range s.GetConditions() {
		names = append(names, human.PrintableName(c.Name))
	}
	return strings.Join(names, ",")
}

// The previews of delete and accept call only Show. The real requests have no field for a dry run.

// Values of StoreInfo.State.
const (
	stateCreating = "creating"
	stateDamaged  = "damaged" // the store's settings are unknown
	stateDeleted  = "deleted"
)

func printPreview(p *command.Program, s *adminpb.StoreInfo, effect string) error {
	return p.Result(map[string]any{"changed": false, "store": storeAsJSON(s), "effect": effect}, human.Escape(effect)+"\nNothing was changed.")
}

func damagedError(s *adminpb.StoreInfo) error {
	return fmt.Errorf("the store %q: %s", s.Name, s.Use.GetLastError())
}

func (c *storeDeleteCommand) preview(ctx context.Context, p *command.Program) error {
	r := &c.request
	if r.Forget && r.Purge {
		return errors.New("--forget keeps the data, and --purge drops it: give only one")
	}
	return c.Call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		s, err := host.Show(ctx, &adminpb.StoreRequest{Name: r.Name})
		switch {
		case err != nil:
			return err
		case r.Forget && s.State != stateDamaged:
			return fmt.Errorf("this host has an intact entry for the store %q, so there is nothing to forget", s.Name)
		case r.Forget:
			return printPreview(p, s, fmt.Sprintf("This would remove the entry of the store %s, and keep its data.", s.Name))
		case s.State == stateDamaged:
			return damagedError(s)
		}
		return printPreview(p, s, c.effect(s))
	})
}

// effect describes the deletion of an intact store.
func (c *storeDeleteCommand) effect(s *adminpb.StoreInfo) (text string) {
	switch {
	case c.request.Purge || s.State == stateCreating:
		text = fmt.Sprintf("This would drop the store %s and its data in %s immediately and permanently.", s.Name, s.Location)
		for _, old := range s.Retired {
			text += fmt.Sprintf("\nIt would also drop the data in %s.", old.Location)
		}
	case s.State == stateDeleted:
		text = fmt.Sprintf("The store %s is already deleted. Its data is kept until %s.", s.Name, storeTime(s.KeptUntil))
	default:
		text = fmt.Sprintf("This would close the connections of the store %s, and drop its data in %s after a day.", s.Name, s.Location)
	}
	if u := s.Use; u.GetLoaded() {
		text += fmt.Sprintf("\nThe store has %s at revision %d, and %s to this host.", human.Count(u.Keys, "key"), u.Revision, human.Count(u.Connections, "connection"))
	}
	if len(s.BackupFlags) > 0 {
		text += "\nIts backups would stay: " + remedy.Words(s.BackupFlags).String()
	}
	return text
}

func (c *storeAcceptCommand) preview(ctx context.Context, p *command.Program, name string) error {
	return c.Call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		s, err := host.Show(ctx, &adminpb.StoreRequest{Name: name})
		switch {
		case status.Code(err) == codes.NotFound:
			return fmt.Errorf("%s\nIf only the backup has this store, a real run accepts its loss. 'keelson store recover %s --dry-run' shows what it holds",
				status.Convert(err).Message(), name)
		case err != nil:
			return err
		case s.State == stateDamaged:
			return damagedError(s)
		}
		losses := ""
		for _, held := range s.Conditions {
			switch condition.Name(held.Name) {
			case condition.WritesLost:
				losses += fmt.Sprintf("\n  %s: %s. The revision would be raised, and all clients would list again", held.Name, held.Text)
			case condition.CatalogWentBack, condition.NewerCatalog:
				losses += fmt.Sprintf("\n  %s: %s", held.Name, held.Text)
			}
		}
		if losses == "" {
			return printPreview(p, s, fmt.Sprintf("The host reports no loss to accept for the store %s.", name))
		}
		return printPreview(p, s, fmt.Sprintf("The store %s would continue with what it has. This would accept:%s", name, losses))
	})
}
