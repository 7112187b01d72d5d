package storecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/past/archive"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// StoreRecover is "keelson store recover".
var StoreRecover = &command.Command{
	Name:    "store recover",
	Summary: "Bring back the stores of a lost host, or only the named ones.",
	Examples: [2]string{
		"keelson store recover --dry-run",
		"keelson store recover red blue --backup-identity-file key.txt",
	},
	Usage: []string{"[NAME…] [flags]"},
	Details: `Start a new host with the old one's flags first. Each store gets its ID, settings, state and newest data from the backup. It
admits no client until its data are complete.

The old host must be gone, because the stores go on in their old folders. The command first watches the backup for about two
of its intervals, at most 150 s, and refuses if it changes. An idle host goes unnoticed. For a drill, use --dry-run or a
copy of the backup.

The command changes no store that the host has, so you can run it again. If a store fails, the others go on, and it exits
with 1.`,
	MaxArgs:   command.AnyNumber,
	NewRunner: func() command.Runner { return new(storeRecoverCommand) },
}

type storeRecoverCommand struct {
	flaggroup.Host
	place   flaggroup.Place
	request adminpb.StoreRecoverRequest
}

func (c *storeRecoverCommand) Define(f *command.Flags) {
	c.CommandTimeout = 24 * time.Hour
	c.Bulk = true
	c.place.DefineIdentity(f)
	f.Own("--accept-loss", "go on if that passes over newer data. A store without a continuous backup becomes empty and suspended", &c.request.AcceptLoss)
	f.DryRun("list and check the stores in the backup", &c.request.DryRun)
	f.Output("one object with all stores")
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
		case status.Code(err) == codes.Unimplemented:
			return errors.New("this host cannot recover stores: upgrade it")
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
