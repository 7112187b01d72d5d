package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/restore"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
)

// backupCommand holds the arguments of "keelson backup" and "keelson backup list".
type backupCommand struct {
	list       bool
	opts       config.Options // only the options for the location and retention of backups are used
	source     *source
	client     clientOptions
	lostQuorum bool // accept a server that may lag behind its cluster
	json       bool
}

const backupUsage = `Usage:

  keelson backup [flags]           make a backup now
  keelson backup list [flags]      list the backups, and the spans that a continuous backup can restore
  keelson backup verify [flags]    prove the backups of a place. It has a help of its own
  keelson backup accept [flags]    accept the loss of writes that only the backup has. It has a help of its own

A backup is a snapshot of a running Keelson or etcd. It is read back after it was stored. Then older backups are removed, if a
flag says so. A server that makes backups in the same place removes this one by its own rules. Names, places and flags are those of --backup-schedule, and the server's KEELSON_BACKUP_* variables count here too.

keelson snapshot restore restores a snapshot, and keelson restore a continuous backup.
The exit code is 0, 1 for a failure, and 2 for wrong usage.

`

func (p *program) backup(ctx context.Context, args []string) error {
	c, err := p.parseBackup(args)
	switch {
	case err != nil:
		return err
	case c.list:
		return c.show(ctx, p)
	}
	return c.create(ctx, p)
}

func (p *program) parseBackup(args []string) (*backupCommand, error) {
	c := &backupCommand{opts: config.Default()}
	if len(args) > 0 && args[0] == "list" {
		c.list, args = true, args[1:]
	}
	o := &c.opts
	f := p.flags(backupUsage)
	c.source = definePlace(f, o)
	keep := f.server
	if c.list {
		// "backup list" removes no backups, so it does not need the two retention flags below.
		// Do not read their environment variables, which may be meant for another program.
		keep = f.own
	}
	keep("--backup-keep N", "keep the newest N backups", &o.BackupKeep)
	keep("--backup-keep-for DURATION", "keep every backup that is not older than this", &o.BackupKeepFor)
	if c.list {
		f.own("--backup-identity-file FILE", "accepted as by the other readers; the list needs no key", new(string))
	} else {
		defineEncryption(f, o)
		f.server("--backup-unencrypted", "make a plain backup although the last one is encrypted", &o.BackupUnencrypted)
	}
	f.own("--lost-quorum", lostQuorumHelp, &c.lostQuorum)
	f.json("print a JSON object for each backup", &c.json)
	c.client.define(f)
	if err := f.parseAlone(args); err != nil {
		return nil, err
	}
	return c, c.source.require()
}

func (c *backupCommand) create(ctx context.Context, p *program) error {
	target, err := server.BackupTarget(c.opts, p.getenv)
	if err != nil {
		return err
	}
	conn, status, err := c.client.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	cluster := status.GetHeader().GetClusterId()
	before, err := c.listBefore(ctx, p, cluster)
	if err != nil {
		return err
	}
	bar := newProgressLine(p.stderr)
	defer bar.clear()
	dir, err := os.MkdirTemp("", "keelson-backup-*")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	path := filepath.Join(dir, "db")
	if _, err := save(ctx, conn, saveOptions{path: path, lostQuorum: c.lostQuorum, bar: bar}); err != nil {
		return fmt.Errorf("take a snapshot: %w", err)
	}
	s, err := checkedSnapshot(path)
	if err != nil {
		return err
	}
	defer s.Close()
	_ = os.RemoveAll(dir) // the open file stays readable, and a kill now leaves no plain copy
	bar.set("storing the backup")
	m := &backup.Maker{
		Target: target, Cluster: cluster, Now: time.Now, Recipients: c.opts.BackupRecipients,
		Keep: backup.Keep{Count: c.opts.BackupKeep, For: c.opts.BackupKeepFor},
	}
	buried := c.markBuried(ctx, target, before, s.Revision)
	if buried != nil {
		m.Keep = backup.Keep{} // the place may lack the mark
	}
	made, err := m.MakeWatched(ctx, s, 0)
	bar.clear()
	if err != nil {
		return fmt.Errorf("%s: %w", target, err)
	}
	if err := c.print(p.stdout, target, made.Backup); err != nil {
		return err
	}
	return c.reportKept(p.stderr, made, buried)
}

// listBefore returns the cluster's snapshots before the new one is taken. It refuses to end their encryption by mistake.
func (c *backupCommand) listBefore(ctx context.Context, p *program, cluster uint64) ([]backup.Backup, error) {
	target, err := p.existingTarget(c.opts)
	if err != nil {
		return nil, err
	}
	all, err := target.List(ctx)
	if err != nil { // credentials that may not list can still make backups
		fmt.Fprintf(p.stderr, "warning: the backup is not compared with earlier ones: %v\n", err)
	}
	if len(c.opts.BackupRecipients) == 0 && !c.opts.BackupUnencrypted && backup.LastEncrypted(all, cluster) {
		return nil, fmt.Errorf("%w. Give that flag, or --backup-unencrypted", backup.ErrUnencrypted)
	}
	return slices.DeleteFunc(all, func(b backup.Backup) bool { return b.Cluster != cluster }), nil
}

// markBuried marks the earlier snapshots above the store's revision. It returns an error with the remedy if any snapshot is buried.
func (c *backupCommand) markBuried(ctx context.Context, target backup.Target, before []backup.Backup, revision int64) (err error) {
	var furthest backup.Backup
	for _, b := range before {
		if b.Mark == "" && b.Revision > revision && !c.lostQuorum { // a member without a majority may merely lag
			if b.Mark = backup.Buried; err == nil {
				err = backup.PutMark(ctx, target, b, b.Mark)
			}
		}
		if b.Mark == backup.Buried && b.Revision >= furthest.Revision {
			furthest = b
		}
	}
	if furthest.Mark == "" {
		return nil
	}
	return errors.Join(fmt.Errorf("%w. %s", &backup.BuriedError{Backup: furthest}, restore.BuriedRemedy(&c.opts, furthest)), err)
}

// reportKept says why old backups have stayed. A buried one fails the command only if the command was to remove some.
func (c *backupCommand) reportKept(w io.Writer, made *backup.Made, buried error) error {
	if len(made.Former) > 0 {
		fmt.Fprintf(w, "Backups from before a restore or a recovery are kept. To let them expire, run: %s\n",
			restore.AcceptCommand(&c.opts, "--snapshot="+made.Former[0].Name()))
	}
	if buried != nil && c.opts.BackupKeep == 0 && c.opts.BackupKeepFor == 0 {
		fmt.Fprintf(w, "warning: %v\n", buried)
		buried = nil
	}
	if err := errors.Join(buried, made.Left); err != nil {
		return fmt.Errorf("the backup was made, but old backups could not be removed: %w", err)
	}
	return nil
}

// checkedSnapshot verifies a snapshot file and opens it for upload.
func checkedSnapshot(path string) (*backup.Snapshot, error) {
	whole, err := etcdfile.Open(path, etcdfile.Options{})
	if err != nil {
		return nil, err
	}
	revision := whole.Meta().Revision
	if err := whole.Close(); err != nil {
		return nil, err
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	info, err := f.Stat()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &backup.Snapshot{ReadCloser: f, Size: info.Size(), Revision: revision}, nil
}

// existingTarget returns the place of the snapshots. It creates no directory.
func (p *program) existingTarget(o config.Options) (backup.Target, error) {
	if o.BackupDir != "" {
		return backup.NewReadDir(o.BackupDir), nil
	}
	return p.openBucket(o)
}

// show lists the continuous backups, and then the snapshots, the oldest first.
func (c *backupCommand) show(ctx context.Context, p *program) error {
	target, err := p.existingTarget(c.opts)
	if err != nil {
		return err
	}
	all, err := target.List(ctx)
	if err != nil {
		return err
	}
	backup.Sort(all)
	catalog, err := c.source.catalog(ctx, p)
	switch {
	case errors.Is(err, archive.ErrNewer), err != nil && len(all) == 0:
		return errors.Join(c.print(p.stdout, target, all...), err)
	case err != nil: // credentials for scheduled backups may not reach the folder of continuous ones
		fmt.Fprintf(p.stderr, "warning: continuous backups are not shown: %v\n", err)
		return c.print(p.stdout, target, all...)
	case len(all)+len(catalog.Stores) == 0:
		fmt.Fprintf(p.stderr, "There are no backups in %s.\nFor a host, name one store's folder in that place: see keelson store show.\n", target)
	}
	fmt.Fprint(p.stderr, describeStrays(catalog))
	out := printer{json: c.json, stdout: p.stdout, bar: newProgressLine(p.stderr)}
	printCatalog(&out, catalog, target.String())
	return errors.Join(out.err, c.print(p.stdout, target, all...))
}

type backupJSON struct {
	Location string    `json:"location"`
	Cluster  string    `json:"cluster"`
	Time     time.Time `json:"time"`
	Revision int64     `json:"revision"`
	Size     int64     `json:"size"`
	Buried   bool      `json:"buried,omitempty"`
}

func (c *backupCommand) print(w io.Writer, target backup.Target, all ...backup.Backup) error {
	if c.json {
		out := json.NewEncoder(w)
		for _, b := range all {
			if err := out.Encode(backupJSON{target.String() + b.Name(), fmt.Sprintf("%x", b.Cluster), b.Time, b.Revision, b.Size, b.Mark == backup.Buried}); err != nil {
				return err
			}
		}
		return nil
	}
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	for _, b := range all {
		when := b.Time.Local().Format(time.DateTime + " MST")
		if b.Mark == backup.Buried {
			when += ", buried"
		}
		if _, err := fmt.Fprintf(table, "%s\trevision %d\t%d bytes\tof %s\n", target.String()+b.Name(), b.Revision, b.Size, when); err != nil {
			return err
		}
	}
	return table.Flush()
}
