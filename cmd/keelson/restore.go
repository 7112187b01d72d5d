package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"strings"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/base/headroom"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/restore"
	"github.com/keelson-io/keelson/server/config"
)

const backupRestoreUsage = `Usage:

  keelson restore --backup-dir DIR --data-dir DIR [--to MOMENT] [flags]
  keelson restore --backup-s3-bucket NAME --datastore URL [--to MOMENT] [flags]

Make a server's data from a continuous backup: its newest moment, or the one that --to names. For a snapshot, use
keelson snapshot restore. A server with --restore-if-empty does this by itself.

Stop every kube-apiserver and the old server first. The new store's revision is far above every revision in the backup, and is
compacted. So all clients list again.

Existing data are never overwritten: DIR must be missing or empty. The new data are read back before they are used. Until then
they are in DIR/restoring. The next restore removes that directory if it was left behind. The backup is only read.

The command asks if the place has newer data that it would pass over: writes in another timeline, or a snapshot. Without a
terminal it exits with 1. --to or --timeline accepts that loss.

For a cluster, restore one member first. The command prints the flags for the others. With --peers, restore only the first peer.

Of the server's variables, only KEELSON_PEERS and those that say where the backup is and how to decrypt it are read.

`

// backupRestore implements "keelson restore".
type backupRestore struct {
	opts     config.Options // only the options for the backup, the data's location and the member's identity are used
	source   *source
	to       archive.Moment
	revision int64    // of the new store
	others   []string // the names of the other members
}

func (p *program) restore(ctx context.Context, args []string) error {
	c, err := p.parseBackupRestore(args)
	if err != nil {
		return err
	}
	store, err := c.chooseStore(ctx, p)
	if err != nil {
		return err
	}
	if err := c.chooseRevision(store); err != nil {
		return err
	}
	bar := newProgressLine(p.stderr)
	site := restore.Site{Flags: &c.opts, Logger: slog.New(slog.DiscardHandler)}
	restored, err := site.Restore(ctx, restore.Backup{
		Revision: c.revision, Progress: bar.meter(func(n int64) string { return units.Count(n, "key") }),
		Open: func() (*archive.View, error) {
			bar.clear()
			return c.open(ctx, p, store)
		},
	})
	bar.clear()
	switch {
	case errors.Is(err, drivers.ErrNoSpace):
		return fmt.Errorf("the disk is full and nothing was restored: free twice the size of the keys and values, and restore again (%w)", err)
	case err != nil && ctx.Err() != nil && !errors.Is(err, restore.ErrUnsynced):
		return errors.New("interrupted: nothing was restored")
	case err != nil:
		return c.source.explain(err)
	}
	return c.report(p.stdout, restored)
}

func (p *program) parseBackupRestore(args []string) (*backupRestore, error) {
	c := &backupRestore{opts: config.Default()}
	f := p.flags(backupRestoreUsage)
	f.own("--to MOMENT", backupMomentUsage, setBackupMoment(&c.to))
	c.source = defineSource(f, &c.opts)
	defineDestination(f, &c.opts)
	f.own("--new-revision N", "the revision of the new store. Give it as the restore of the first member prints it", &c.revision)
	rest, err := f.parse(args)
	switch {
	case err != nil:
		return nil, err
	case len(rest) > 0 && flagForPath(rest[0]) == "--backup-dir":
		return nil, usageError("unexpected argument %q: give the backup as --backup-dir, and the new store as --data-dir", rest[0])
	case len(rest) > 0:
		return nil, usageError("unexpected argument %q: give a moment as --to, and restore a snapshot with keelson snapshot restore", rest[0])
	case f.given("new-revision") && (c.revision < 2 || c.revision > math.MaxInt64/2):
		return nil, usageError("--new-revision %d is out of range", c.revision)
	}
	if err := errors.Join(c.source.require(), refuseGuess(f), completeDestination(f, &c.opts)); err != nil {
		return nil, err
	}
	if c.others, err = c.opts.Others(); err == nil && len(c.others) > 0 && c.opts.Datastore != "" {
		err = usageError("--initial-cluster names other members, but servers that share a --datastore find each other there")
	}
	return c, err
}

// refuseGuess returns a usage error if only a variable of the server says where the data belong. The variables for the backup count,
// so the user would expect that one to count too. The server would then not find the restored data.
func refuseGuess(f *flags) error {
	if f.given("data-dir") || f.given("datastore") {
		return nil
	}
	for _, name := range []string{"datastore", "data-dir"} {
		for _, v := range config.Variables(name) {
			if f.program.getenv(v) != "" {
				return usageError("only the command line says where to restore to, not the variable %s: give --%s", v, name)
			}
		}
	}
	return nil
}

// chooseStore lists the place. If the newest moment would pass over other data, it asks for the timeline.
func (c *backupRestore) chooseStore(ctx context.Context, p *program) (*archive.Store, error) {
	catalog, err := c.source.catalog(ctx, p)
	if err != nil {
		return nil, err
	}
	store, err := catalog.Choose(c.opts.BackupStore)
	if err != nil || c.source.flags.given("to") || strings.TrimSpace(c.source.timeline) != "" {
		return store, c.source.explain(err)
	}
	identities, err := c.source.identities()
	if err != nil {
		return nil, err
	}
	if err = restore.CheckNewest(ctx, catalog, store, identities); restore.PassesOver(err) {
		if c.source.timeline = p.ask(ctx, escapeControls(err.Error())+".\nType the timeline to restore, or nothing to stop: "); c.source.timeline != "" {
			return store, nil
		}
	}
	return store, c.source.explain(err)
}

// chooseRevision sets the revision of the new store, or checks --new-revision. Only the timeline that the other members have begun from
// that revision may lie above it.
func (c *backupRestore) chooseRevision(s *archive.Store) error {
	if c.revision == 0 {
		c.revision = s.Revision() + headroom.Revisions
	}
	for _, t := range s.Timelines {
		ours := len(c.others) > 0 && t.Began.Revision >= c.revision && t.Began.Revision < c.revision+headroom.Revisions
		if t.Reached.Revision >= c.revision && !ours {
			return fmt.Errorf("--new-revision %d is too low: timeline %s has reached revision %d. Leave the flag out", c.revision, t.ID, t.Reached.Revision)
		}
	}
	return nil
}

// open opens the moment. The other members get it by its revision, which also covers later changes of leases and users. So a member of
// a cluster takes those too.
func (c *backupRestore) open(ctx context.Context, p *program, s *archive.Store) (*archive.View, error) {
	v, err := c.source.view(ctx, p, s, archive.OpenOptions{At: c.to})
	if err == nil && len(c.others) > 0 && !c.to.Time.IsZero() {
		exact := archive.Moment{Revision: v.At.Revision, Timeline: v.Timeline.String()}
		v.Close()
		v, err = c.source.view(ctx, p, s, archive.OpenOptions{At: exact})
	}
	if err == nil {
		fmt.Fprintf(p.stderr, "Restoring %s of the store %s, timeline %s.\n", v.At, v.Store, v.Timeline)
	}
	return v, err
}

// report prints what was restored, and the user's next steps.
func (c *backupRestore) report(w io.Writer, r restore.Restored) error {
	var b strings.Builder
	place := c.opts.DataDir
	if c.opts.Datastore != "" {
		place = fmt.Sprintf("the log %s in the database", c.opts.DatastoreName)
	}
	fmt.Fprintf(&b, "Restored %s to %s: %s, %s. All was read back and is equal to the backup.\n", r.At, place, units.Count(r.Keys, "key"), units.Count(r.Leases, "lease"))
	if age := time.Since(r.At.Time).Round(time.Second); age >= 0 {
		fmt.Fprintf(&b, "That moment is %v old. Later writes are not in the new store.\n", age)
	} else {
		fmt.Fprintf(&b, "That moment lies %v in the future: this clock or the server's is wrong.\n", -age)
	}
	fmt.Fprintf(&b, "The new store is at revision %d, and compacted there. So clients that watched list again.\n", c.revision)
	if r.Alarms > 0 {
		fmt.Fprintf(&b, "The old store had %s. The new one has none.\n", units.Count(r.Alarms, "alarm"))
	}
	if len(c.others) > 0 {
		fmt.Fprintf(&b, "\nRestore %s too, with the same Keelson version and the same flags, but each member's own --name and --initial-advertise-peer-urls.\n"+
			"Give them exactly this moment, or the members refuse each other:\n  --backup-store=%s --timeline=%s --to=%d --new-revision=%d\n",
			strings.Join(c.others, ", "), r.Store, r.Timeline, r.At.Revision, c.revision)
	}
	b.WriteString(peersNote(&c.opts))
	fmt.Fprintf(&b, "\nThen start the server with its usual flags. These flags match the restore:\n  %s\n", strings.Join((&restoreCommand{opts: c.opts}).serverCommand(), " \\\n    "))
	b.WriteString("\nKeep every kube-apiserver stopped until the server answers. If this is only a copy, start it without --backup-continuous.\n")
	_, err := io.WriteString(w, b.String())
	return err
}
