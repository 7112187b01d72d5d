package storecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// StoreRecover is "keelson store recover".
var StoreRecover = &command.Command{
	Name:    "store recover",
	Summary: "Recover all stores of a lost host from its backup, or only the named stores.",
	Examples: [2]string{
		"keelson store recover --dry-run",
		"keelson store recover red blue --backup-identity-file key.txt",
	},
	Usage: []string{"[NAME…] [flags]"},
	Details: `First start a new host with the same flags as the old host. Each store gets its ID, settings, state and newest data
from the backup. A store admits no client until its data is complete.

The old host must be stopped permanently, because the recovered stores write to their old backup folders. To check this, the
command first watches the backup for about two backup intervals, at most 150 s, and refuses if the backup changes. It notices
an idle host only by the mark that the host keeps writing. A host writes none if it has no continuous backup, lacks a store of
the backup, or runs Keelson 0.6 or earlier. For a recovery drill, use --dry-run or a copy of the backup.

The command skips stores that the host already has, so it is safe to run it again. If one store fails, the command still recovers
the others, and exits with 1.`,
	MaxArgs:   command.AnyNumber,
	NewRunner: func() command.Runner { return new(storeRecoverCommand) },
}

type storeRecoverCommand struct {
	resolve.Host
	place   resolve.DestinationFlags
	request adminpb.StoreRecoverRequest
}

func (c *storeRecoverCommand) Define(f *command.Flags) {
	c.CommandTimeout = 24 * time.Hour
	c.Bulk = true
	c.place.DefineIdentity(f)
	f.Own("--accept-loss", "recover a store even if that skips newer data in the backup. A store without a continuous backup is recreated empty and suspended", &c.request.AcceptLoss)
	f.DryRun("list and check the stores in the backup", &c.request.DryRun)
	f.Output("one object with all stores")
	c.Destructive = true
	c.Host.Define(f)
}

func (c *storeRecoverCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	r := &c.request
	r.Names = args
	if r.Identities, err = c.place.IdentitiesText(); err != nil {
		return err
	}
	return c.Call(ctx, func(ctx context.Context, _ adminpb.StoresClient) error {
		stream, err := adminpb.NewStoreDataClient(c.Conn).Recover(ctx, r)
		stores, failed := []any{}, 0
		for err == nil {
			var s *adminpb.StoreRecoverResponse
			if s, err = stream.Recv(); err != nil {
				break
			}
			if stores = append(stores, recoveredAsJSON(r, s)); s.Error != "" {
				failed++
			}
			if !p.WantsJSON() {
				_, err = fmt.Fprintln(p.Stdout, recoveredLines(r, s))
			}
		}
		switch {
		case !errors.Is(err, io.EOF):
			return err
		case p.WantsJSON():
			if err := display.WriteJSON(p.Stdout, map[string]any{"stores": stores}); err != nil {
				return err
			}
		}
		if failed > 0 {
			return fmt.Errorf("%d of %s cannot be recovered", failed, units.Count(len(stores), "store"))
		}
		return nil
	})
}

func recoveredAsJSON(r *adminpb.StoreRecoverRequest, s *adminpb.StoreRecoverResponse) map[string]any {
	return map[string]any{
		"name": s.Name, "id": s.Id, "state": s.State, "changed": s.Data != nil && !r.DryRun, "error": s.Error, "keys": s.Data.GetKeys(),
		"revision": s.Data.GetRevision(), "source_revision": s.Data.GetSourceRevision(), "notes": append([]string{}, s.Data.GetNotes()...),
	}
}

func recoveredLines(r *adminpb.StoreRecoverRequest, s *adminpb.StoreRecoverResponse) string {
	outcome := "recovered"
	switch {
	case s.Error != "":
		return printable.Escape(fmt.Sprintf("%s: FAILED, with the folder %s: %s", s.Name, s.Id, s.Error))
	case s.Data == nil:
		return printable.Escape(s.Name + ": the host has it already")
	case r.DryRun:
		outcome = "can be recovered"
	}
	text := printable.Escape(fmt.Sprintf("%s: %s from the folder %s, %s, %s", s.Name, outcome, s.Id, s.State, units.Count(s.Data.Keys, "key")))
	if s.Data.SourceRevision > 0 {
		text += fmt.Sprint(", ", archive.Point{Revision: s.Data.SourceRevision, Time: time.UnixMilli(s.Data.SourceUnixMs)})
	}
	for _, note := range s.Data.Notes {
		text += "\n  " + printable.Escape(note)
	}
	return text
}
