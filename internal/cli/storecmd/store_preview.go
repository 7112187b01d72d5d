package storecmd

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// The previews of delete and accept call only Show. The real requests have no field for a dry run.

// Values of StoreInfo.State.
const (
	stateCreating = "creating"
	stateDamaged  = "damaged" // the store's settings are unknown
	stateDeleted  = "deleted"
)

func printPreview(p *command.Program, s *adminpb.StoreInfo, effect string) error {
	return p.Result(map[string]any{"changed": false, "store": storeAsJSON(s), "effect": effect}, printable.Escape(effect)+"\nNothing was changed.")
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
		text += fmt.Sprintf("\nThe store has %s at revision %d, and %s to this host.", units.Count(u.Keys, "key"), u.Revision, units.Count(u.Connections, "connection"))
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
