// Package datacmd has the commands that make backups, read the past, and examine, repair and copy the data of a whole store. The packages
// in internal/backup, internal/damage and internal/migrate do their work.
package datacmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

// Backup is "keelson backup".
var Backup = &command.Command{
	Name:    "backup",
	Brief:   "make, list, verify backups",
	Summary: "Make a backup now.",
	Examples: [2]string{
		"keelson backup --backup-to /mnt/backups",
		"keelson backup --backup-to s3://backups/shop --backup-keep 7 --dry-run",
	},
	Usage: []string{"--backup-to BACKUP [flags]", "--local [flags]"},
	Details: `The command takes a snapshot of a running Keelson or etcd, stores it, and reads it back to verify it. With
--backup-keep or --backup-keep-for, it then removes older backups. If a server makes backups in the same destination, that
server's retention settings also apply to this backup.

File names, destinations and flags are the same as for the server's --backup-schedule, and the command reads the server's
KEELSON_BACKUP_* environment variables. --local uses the server's destination and encryption, but not its --backup-keep or
--backup-keep-for. With one of those two flags, the command looks for the server on this machine only with --local.

To restore the backup, use 'keelson restore'.`,
	NewRunner: func() command.Runner { return new(backupCommand) },
}

type backupCommand struct {
	place      resolve.DestinationFlags
	client     resolve.Client
	lostQuorum bool // accept a server that may lag behind its cluster
	dryRun     bool
}

func (c *backupCommand) Define(f *command.Flags) {
	c.place.DefineToWrite(f)
	f.Server("--backup-keep N", "keep the newest N backups", &c.place.Server.BackupKeep)
	f.Server("--backup-keep-for DURATION", "keep every backup that is not older than this", &c.place.Server.BackupKeepFor)
	f.Own("--lost-quorum", lostQuorumHelp, &c.lostQuorum)
	f.DryRun("list the backups that would be removed", &c.dryRun)
	f.Output("one object")
	c.client.Bulk = true
	c.client.Define(f)
}

func (c *backupCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	// With these flags the command removes older backups.
	c.client.Destructive = c.place.Server.BackupKeep != 0 || c.place.Server.BackupKeepFor != 0
	place, err := c.place.Open()
	if err != nil {
		return err
	}
	if c.dryRun {
		return c.preview(ctx, p, place)
	}
	target, err := c.place.Target()
	if err != nil {
		return err
	}
	conn, status, err := c.client.Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	cluster := status.GetHeader().GetClusterId()
	before, err := c.listBefore(ctx, p, place, cluster)
	if err != nil {
		return err
	}
	bar := p.Progress()
	defer bar.Clear()
	dir, err := disk.NewScratchDir("", "backup")
	if err != nil {
		return err
	}
	defer dir.Remove()
	path := filepath.Join(dir.Path, "db")
	if _, err := save(ctx, conn, saveOptions{path: path, lostQuorum: c.lostQuorum, bar: bar}); err != nil {
		return fmt.Errorf("take a snapshot: %w", err)
	}
	s, err := checkedSnapshot(path)
	if err != nil {
		return err
	}
	defer s.Close()
	_ = dir.Remove() // the open file stays readable, and a kill now leaves no plain copy
	bar.Set("storing the backup")
	m := c.maker(target, cluster)
	buried := c.markBuried(ctx, target, before, backup.State{Cluster: cluster, Revision: s.Revision, Lineage: s.Lineage})
	if buried != nil {
		m.Keep = backup.Keep{} // the place may lack the mark
	}
	made, err := m.MakeWatched(ctx, s, 0)
	bar.Clear()
	if err != nil {
		return fmt.Errorf("%s: %w", target, err)
	}
	if err := printSnapshots(p, target, made.Snapshot); err != nil {
		return err
	}
	return c.reportKept(p.Stderr, made, buried)
}

func (c *backupCommand) maker(target destination.Target, cluster uint64) *backup.Maker {
	return &backup.Maker{
		Target: target, Cluster: cluster, Now: c.place.Server.Machine.Now, Recipients: c.place.Server.BackupRecipients,
		Keep: backup.Keep{Count: c.place.Server.BackupKeep, For: c.place.Server.BackupKeepFor},
	}
}

// preview takes no snapshot, and only lists the place.
func (c *backupCommand) preview(ctx context.Context, p *command.Program, place destination.Target) error {
	conn, status, err := c.client.Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	cluster := status.GetHeader().GetClusterId()
	revision := status.GetHeader().GetRevision()
	before, err := c.listBefore(ctx, p, place, cluster)
	if err != nil {
		return err
	}
	overview, err := usagepb.NewUsageClient(conn).Overview(ctx, new(usagepb.OverviewRequest))
	if err != nil && grpcstatus.Code(err) != codes.Unimplemented { // etcd has no lineage
		fmt.Fprintf(p.Stderr, "The server did not report its lineage, so a real backup may remove other snapshots than this preview names: %v\n", err)
	}
	state := backup.State{Cluster: cluster, Revision: revision, Lineage: lineage.Decode(overview.GetLineage())}
	made := c.maker(place, cluster).Preview(ctx, before, &backup.Snapshot{Revision: revision, Lineage: state.Lineage})
	if err := c.reportKept(p.Stderr, made, c.markBuried(ctx, place, before, state)); err != nil {
		return err
	}
	text := ""
	names := []string{}
	for _, old := range made.Removed {
		names = append(names, old.Name())
		text += old.Name() + "\n"
	}
	text += fmt.Sprintf("This would back up revision %d to %s, and remove %s. Nothing was changed.", revision, place, human.Count(len(names), "older backup"))
	return p.Result(map[string]any{"changed": false, "revision": revision, "would_remove": names}, text)
}

// listBefore returns the cluster's snapshots before the new one is taken. It refuses to end their encryption by mistake.
func (c *backupCommand) listBefore(ctx context.Context, p *command.Program, target destination.Target, cluster uint64) ([]destination.Snapshot, error) {
	all, err := target.List(ctx)
	undecided := len(c.place.Server.BackupRecipients) == 0 && !c.place.Server.BackupUnencrypted
	encrypted := backup.LastEncrypted(all, cluster)
	if undecided && err == nil && len(all) == 0 {
		encrypted, err = source.ContinuousEncrypted(ctx, target, 0)
	}
	switch missing := errors.Is(err, fs.ErrNotExist); {
	case err == nil:
	case undecided && !missing:
		return nil, fmt.Errorf("without --backup-recipient or --backup-unencrypted, the command must see whether the other backups are encrypted: %w", err)
	case c.dryRun && !missing:
		return nil, err
	default: // credentials that may not list can still make backups
		fmt.Fprintf(p.Stderr, "warning: the backup is not compared with earlier ones: %v\n", err)
	}
	if undecided && encrypted {
		return nil, fmt.Errorf("%w. Give that flag, or --backup-unencrypted", backup.ErrUnencrypted)
	}
	return slices.DeleteFunc(all, func(b destination.Snapshot) bool { return b.Cluster != cluster }), nil
}

// markBuried marks the earlier snapshots with writes that the store lacks. It returns an error with the remedy if any snapshot is buried.
func (c *backupCommand) markBuried(ctx context.Context, target destination.Target, before []destination.Snapshot, store backup.State) (err error) {
	switch {
	case c.lostQuorum: // a member without a majority may merely lag
	case c.dryRun:
		err = store.Review(ctx, nil, before)
	default:
		err = store.Review(ctx, target, before)
	}
	buried := store.FindBuried(ctx, target, before)
	if buried == nil {
		return nil
	}
	return errors.Join(fmt.Errorf("%w. %v", buried, restore.Remedies{Flags: &c.place.Server}.Snapshot(buried.Backup)), err)
}

// reportKept says why old backups have stayed. A buried one fails the command only if the command was to remove some.
func (c *backupCommand) reportKept(w io.Writer, made *backup.Made, buried error) error {
	if len(made.Former) > 0 {
		fmt.Fprintf(w, "Backups from before a restore or a recovery are kept. To let them expire, run: %s\n",
			restore.AcceptCommand(&c.place.Server, "--snapshot="+made.Former[0].Name()))
	}
	if buried != nil && c.place.Server.BackupKeep == 0 && c.place.Server.BackupKeepFor == 0 {
		fmt.Fprintf(w, "warning: %v\n", buried)
		buried = nil
	}
	if buried != nil && c.dryRun {
		return fmt.Errorf("the backup would be made, but %w", buried)
	}
	if made.Left != nil && c.dryRun { // the others would still be removed, so they must be listed
		fmt.Fprintf(w, "warning: a real run would end with this error: %v\n", made.Left)
		return nil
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
	meta := whole.Meta()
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
	return &backup.Snapshot{ReadCloser: f, Size: info.Size(), Revision: meta.Revision, Lineage: source.LineageOf(meta)}, nil
}
