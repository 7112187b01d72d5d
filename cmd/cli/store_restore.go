package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/remedy"
)

// StoreRestore is "keelson store restore".
var StoreRestore = &command.Command{
	Name:    "store restore",
	Summary: "Restore a store to a point in time in a backup, or from a snapshot.",
	Examples: [2]string{
		"keelson store restore red --to 14:02 --dry-run",
		"keelson store restore red --from snapshot.db",
	},
	Usage: []string{
		"NAME [--to MOMENT] [--backup-folder FOLDER] [flags]",
		"NAME --from SOURCE [--to MOMENT] [flags]",
	},
	Details: `Without --from, the host reads the store's own continuous backup. With --from, this command reads the SOURCE and sends
it to the host. If the SOURCE is a continuous backup, the command needs disk space in TMPDIR.

The host suspends the store while it writes and verifies the new data. Other stores keep serving. If the restore fails, the store
is unchanged. After a restore the old data is kept for a day. The restore also works if the old data is lost or damaged.

Stop the store's kube-apiservers first. The restore raises the revision far above every earlier one, and compacts up to the new
revision, so that all clients relist.

The command exits with 1 if the restore would skip newer data in the backup: a newer snapshot, or writes in another timeline
(another history of the same store). To accept that loss, give --timeline, or a revision as --to.

If the host's catalog of stores is lost too, use 'keelson store recover'.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeRestoreCommand) },
}

type storeRestoreCommand struct {
	resolve.Host
	source      resolve.Source
	to          source.Moment
	folder      string
	newRevision int64
	dryRun, yes bool
}

func (c *storeRestoreCommand) Define(f *command.Flags) {
	c.CommandTimeout = time.Hour
	c.Bulk = true
	f.Own("--to MOMENT", resolve.MomentHelp, resolve.SetMomentOrLatest(f, &c.to))
	f.Own("--backup-folder FOLDER", "restore from the backup of another store, or of a purged one. FOLDER is its folder under the host's --backup-to", &c.folder)
	f.Own("--new-revision N", "the revision after the restore; far above all earlier revisions if not given", &c.newRevision)
	f.Own("--yes", "continue even if the store has authentication on, and the restored data has it off, or if the source is the database of one of several etcd members", &c.yes)
	f.DryRun("say what would be restored and how old it is", &c.dryRun)
	f.Output("one object")
	c.source.Define(f)
	c.Destructive = true
	c.Host.Define(f)
}

func (c *storeRestoreCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if err := cmp.Or(c.Choose(), resolve.CheckNewRevision(p.Flags, c.newRevision)); err != nil {
		return err
	}
	switch folder := p.Flags.Given("backup-folder"); {
	case folder && c.folder == "": // an unset shell variable must not select the store's own backup
		return command.UsageError("--backup-folder must not be empty")
	case folder && c.source.Given():
		return command.UsageError("--backup-folder names a backup in the host's destination: leave it out, or leave out --from")
	case c.source.Given():
		return c.upload(ctx, p, args[0])
	}
	return c.fromHostsPlace(ctx, p, args[0])
}

// fromHostsPlace lets the host read the backup, with its own flags.
func (c *storeRestoreCommand) fromHostsPlace(ctx context.Context, p *command.Program, name string) (err error) {
	if err := c.source.Refuse("backup-identity-file", "backup-store", "timeline"); err != nil {
		return err
	}
	choice := c.source.Named("")
	r := &adminpb.StoreRestoreRequest{
		Name: name, Folder: c.folder, BackupStore: choice.Store, Timeline: choice.Timeline, Revision: c.to.Revision,
		NewRevision: c.newRevision, DryRun: c.dryRun, AcceptOpen: c.yes,
	}
	if !c.to.Time.IsZero() {
		r.UnixMs = new(c.to.Time.UnixMilli())
	}
	if r.Identities, err = c.source.IdentitiesText(); err != nil {
		return err
	}
	return c.Call(ctx, func(ctx context.Context, _ adminpb.StoresClient) error {
		resp, err := adminpb.NewStoreDataClient(c.Conn).Restore(ctx, r)
		if err != nil {
			return err
		}
		return c.report(p, name, resp)
	})
}

// upload reads the source here, and sends it to the host as a snapshot.
func (c *storeRestoreCommand) upload(ctx context.Context, p *command.Program, name string) error {
	o, err := c.source.Options()
	if err != nil {
		return err
	}
	o.Neighbours = true
	from, err := resolve.FindSource(ctx, p, o)
	if err != nil {
		return err
	}
	defer from.Close()
	if err := from.CheckMoment(ctx, c.to); err != nil {
		return err
	}
	from.Careful = !c.yes
	state, err := from.Open(ctx, c.to)
	if err != nil {
		return err
	}
	defer state.Close()
	p.Note(state.Notes...)
	file, err := state.AsFile(ctx, "")
	if err != nil {
		return err
	}
	header := &adminpb.StoreLoadHeader{
		Name: name, Replace: true, Raise: true, NewRevision: c.newRevision, SeenRevision: from.Reached(), SkipHash: o.Hash.SkipHash, DryRun: c.dryRun,
		AcceptOpen: c.yes,
	}
	return c.Call(ctx, func(ctx context.Context, _ adminpb.StoresClient) error {
		resp, err := adminpb.Upload(ctx, c.Conn, header, io.NewSectionReader(file, 0, math.MaxInt64))
		if err != nil {
			return err
		}
		resp.Source = from.Name
		if !state.At.Time.IsZero() {
			resp.SourceUnixMs = state.At.Time.UnixMilli()
		}
		return c.report(p, name, resp)
	})
}

func (c *storeRestoreCommand) report(p *command.Program, name string, r *adminpb.StoreDataResponse) error {
	at := source.Point{Revision: r.SourceRevision}
	if r.SourceUnixMs != 0 {
		at.Time = time.UnixMilli(r.SourceUnixMs)
	}
	what := fmt.Sprintf("%s of %s: %s, %s", display.Point(at), r.Source, human.Count(r.Keys, "key"), human.Count(r.Leases, "lease"))
	lines := []string{fmt.Sprintf("The store %s can be restored to %s. Nothing was changed.", name, what), display.DescribeAge(at.Time)}
	if !c.dryRun {
		lines = []string{
			fmt.Sprintf("Restored the store %s to %s. All was read back and is equal.", name, what),
			display.RaisedLine(r.Revision),
		}
		if r.OldRevision > 0 {
			lines = append(lines, fmt.Sprintf("The old data had revision %d and %s. It is kept for a day: %s", r.OldRevision, human.Count(r.OldKeys, "key"), remedy.Words(r.OldFlags).String()))
		}
		if r.Suspended {
			lines = append(lines, fmt.Sprintf("The store is still suspended: run 'keelson store resume %s'.", name))
		}
	}
	return p.Result(map[string]any{
		"changed": !c.dryRun, "revision": r.Revision, "source_revision": r.SourceRevision, "source_time": display.TimeOrNull(at.Time),
		"keys": r.Keys, "leases": r.Leases, "old_revision": r.OldRevision, "old_data_flags": r.OldFlags, "notes": append([]string{}, r.Notes...),
	}, human.Escape(strings.Join(append(lines, r.Notes...), "\n")))
}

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
			return fmt.Errorf("%d of %s cannot be recovered", failed, human.Count(len(stores), "store"))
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
		return human.Escape(fmt.Sprintf("%s: FAILED, with the folder %s: %s", s.Name, s.Id, s.Error))
	case s.Data == nil:
		return human.Escape(s.Name + ": the host has it already")
	case r.DryRun:
		outcome = "can be recovered"
	}
	text := human.Escape(fmt.Sprintf("%s: %s from the folder %s, %s, %s", s.Name, outcome, s.Id, s.State, human.Count(s.Data.Keys, "key")))
	if s.Data.SourceRevision > 0 {
		text += fmt.Sprint(", ", archive.Point{Revision: s.Data.SourceRevision, Time: time.UnixMilli(s.Data.SourceUnixMs)})
	}
	for _, note := range s.Data.Notes {
		text += "\n  " + human.Escape(note)
	}
	return text
}
