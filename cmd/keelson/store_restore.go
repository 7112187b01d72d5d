package main

import (
	"context"
	"fmt"
	"io"
	"math"
	"strings"
	"time"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/admin/adminpb"
	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/top"
	"github.com/keelson-io/keelson/server/config"
)

const storeRestoreUsage = `Usage:

  keelson store restore NAME [--to MOMENT] [--backup-folder FOLDER] [flags]
  keelson store restore NAME --snapshot FILE [flags]

Bring a store back to a moment of its continuous backup, or to a snapshot. The host reads the backup, and suspends the store while
it writes the new data and reads them back. The other stores go on. After a failure the store is as it was. The old data are kept
for a day. They may be lost or damaged.

Stop the store's kube-apiservers first. The new revision is far above every earlier one, and is compacted. So all clients list again.

The command exits with 1 if the backup has newer data that it would pass over: writes in another timeline, or a snapshot.
--to or --timeline accepts that loss, also --to latest.

If the host's catalog is lost too, use 'keelson store recover'.

`

// storeRestore implements "keelson store restore".
type storeRestore struct {
	storeClient
	request  *adminpb.StoreRestoreRequest
	snapshot string
	skipHash bool
	access   config.Options // only the options of defineSnapshotAccess are used
	json     bool
}

func (p *program) parseStoreRestore(args []string) (_ *storeRestore, err error) {
	r, f := new(adminpb.StoreRestoreRequest), p.flags(storeRestoreUsage)
	c := &storeRestore{storeClient: storeClient{timeout: time.Hour}, request: r, access: config.Default()}
	var to archive.Moment
	f.own("--to MOMENT", backupMomentUsage, setBackupMoment(&to))
	f.own("--backup-folder FOLDER", "the backup of another or an earlier store: its folder in the host's place for backups", &r.Folder)
	f.own("--backup-store ID", "the backup, if the folder has several. keelson backup list shows them", &r.BackupStore)
	f.own("--timeline ID", "the timeline; the newest that has the moment if not given", &r.Timeline)
	f.own("--snapshot FILE", "a snapshot instead of the continuous backup: a file, or s3://BUCKET/KEY", &c.snapshot)
	f.own("--skip-hash-check", "do not check the snapshot's sha256. Needed for files without one, such as member/snap/db", &c.skipHash)
	defineSnapshotAccess(f, &c.access)
	f.own("--new-revision N", "the new revision; 1000000000 above the highest that the host knows if not given", &r.NewRevision)
	f.own("--dry-run", "check the moment or the snapshot, and change nothing", &r.DryRun)
	f.json("print the result as JSON", &c.json)
	if r.Name, err = c.parse(f, args); err != nil {
		return nil, err
	}
	r.AcceptLoss = f.given("to") // the host cannot tell "--to latest" from no moment
	if r.Revision = to.Revision; !to.Time.IsZero() {
		r.UnixMs = new(to.Time.UnixMilli())
	}
	// An unset shell variable must not select the store's own backup.
	for name, value := range map[string]string{"snapshot": c.snapshot, "backup-folder": r.Folder} {
		if f.given(name) && value == "" {
			return nil, usageError("--%s must not be empty", name)
		}
	}
	unused, why := append([]string{"skip-hash-check"}, s3Access...), "is for --snapshot: the host reads the continuous backup with its own flags"
	if c.snapshot != "" {
		unused, why = []string{"to", "backup-folder", "backup-store", "timeline"}, "is for a continuous backup: leave it out, or leave out --snapshot"
	}
	for _, name := range unused {
		if f.given(name) {
			return nil, usageError("--%s %s", name, why)
		}
	}
	if f.given("new-revision") && (r.NewRevision < 2 || r.NewRevision > math.MaxInt64/2) {
		return nil, usageError("--new-revision %d is out of range", r.NewRevision)
	}
	return c, nil
}

func (p *program) storeRestore(ctx context.Context, args []string) error {
	c, err := p.parseStoreRestore(args)
	if err != nil {
		return err
	}
	r := c.request
	var file *etcdfile.File
	if c.snapshot != "" {
		if file, err = p.readSnapshot(ctx, c.snapshot, &c.access, etcdfile.Options{NeedHash: !c.skipHash, SkipHash: c.skipHash}); err != nil {
			return err
		}
		defer file.Close()
	} else {
		keys, err := p.identities(c.access.BackupIdentityFile)
		if err != nil {
			return err
		}
		for _, key := range keys {
			r.Identities += fmt.Sprintln(key)
		}
	}
	return c.call(ctx, func(ctx context.Context, _ adminpb.StoresClient) (err error) {
		var resp *adminpb.StoreDataResponse
		if file == nil {
			resp, err = adminpb.NewStoreDataClient(c.conn).Restore(ctx, r)
		} else {
			header := &adminpb.StoreLoadHeader{Name: r.Name, Replace: true, Raise: true, NewRevision: r.NewRevision, SkipHash: c.skipHash, DryRun: r.DryRun}
			resp, err = adminpb.Upload(ctx, c.conn, header, io.NewSectionReader(file, 0, math.MaxInt64))
		}
		if err != nil {
			return err
		}
		return c.report(p.stdout, resp)
	})
}

func (c *storeRestore) report(w io.Writer, r *adminpb.StoreDataResponse) error {
	name, dry := c.request.Name, c.request.DryRun
	if c.json {
		return writeJSON(w, map[string]any{
			"changed": !dry, "revision": r.Revision, "source_revision": r.SourceRevision, "keys": r.Keys, "leases": r.Leases,
			"old_revision": r.OldRevision, "old_data_flags": r.OldFlags, "notes": append([]string{}, r.Notes...),
		})
	}
	what := fmt.Sprintf("%s of %s", archive.Point{Revision: r.SourceRevision, Time: time.UnixMilli(r.SourceUnixMs)}, r.Source)
	if c.snapshot != "" {
		what = fmt.Sprintf("revision %d of %s", r.SourceRevision, c.snapshot)
	}
	if c.snapshot == "" || !dry {
		what += fmt.Sprintf(": %s, %s", units.Count(r.Keys, "key"), units.Count(r.Leases, "lease"))
	}
	lines := []string{fmt.Sprintf("The store %s can be restored to %s. Nothing was changed.", name, what)}
	if !dry {
		lines = []string{
			fmt.Sprintf("Restored the store %s to %s. All was read back and is equal.", name, what),
			fmt.Sprintf("The store is at revision %d, and compacted there. So clients that watched list again.", r.Revision),
		}
		if r.OldRevision > 0 {
			lines = append(lines, fmt.Sprintf("The old data had revision %d and %s. They are kept for a day: %s", r.OldRevision, units.Count(r.OldKeys, "key"), top.ShellLine(r.OldFlags)))
		}
		if r.Suspended {
			lines = append(lines, fmt.Sprintf("The store is still suspended: run 'keelson store resume %s'.", name))
		}
	}
	lines = append(lines, r.Notes...)
	for i, line := range lines {
		lines[i] = escapeControls(line)
	}
	_, err := fmt.Fprintln(w, strings.Join(lines, "\n"))
	return err
}
