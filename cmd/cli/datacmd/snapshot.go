package datacmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/config"
)

// Snapshot is "keelson snapshot".
var Snapshot = &command.Command{
	Name:    "snapshot",
	Brief:   "work with etcd snapshots",
	Summary: "Save, examine and restore snapshots, as etcdctl and etcdutl do.",
	Examples: [2]string{
		"keelson snapshot save snapshot.db",
		"keelson snapshot status snapshot.db",
	},
	Details: `Snapshots have etcd's format: etcdctl and etcdutl read and write the same files.`,
}

// SnapshotStatus is "keelson snapshot status".
var SnapshotStatus = &command.Command{
	Name:    "snapshot status",
	Summary: "Show the hash, revision, keys, size and storage version of a snapshot or of a member's database.",
	Examples: [2]string{
		"keelson snapshot status snapshot.db",
		"keelson snapshot status s3://backups/snapshot.db -w table",
	},
	Usage: []string{
		"FILE [flags]",
		"s3://BUCKET/KEY [flags]",
	},
	Details: `The command checks the whole file, including its sha256 if it has one. A gzip file is unpacked into TMPDIR. An
encrypted file is decrypted into an unnamed temporary file there.`,
	Needs:     "the FILE",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(statusCommand) },
}

type statusCommand struct{ place resolve.DestinationFlags }

func (c *statusCommand) Define(f *command.Flags) {
	f.Output("the fields of etcdutl", command.FormatTable, "fields")
	c.place.DefineIdentity(f)
	resolve.DefineLocal(f)
	c.place.DefineBucket(f)
}

func (c *statusCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	db, err := source.OpenFile(ctx, c.place.Access(args[0]))
	if err != nil {
		return err
	}
	s, err := db.Status()
	if err = errors.Join(err, db.Close()); err != nil {
		return err
	}
	switch p.Flags.Format {
	case command.FormatJSON:
		return json.NewEncoder(p.Stdout).Encode(s)
	case command.FormatTable:
		return statusTable(p.Stdout, s)
	case "fields":
		return statusFields(p.Stdout, s)
	}
	return p.Result(s, strings.Join(statusColumns(s), ", "))
}

func statusColumns(s etcdfile.Status) []string {
	return []string{fmt.Sprintf("%x", s.Hash), fmt.Sprint(s.Revision), fmt.Sprint(s.TotalKey), display.Bytes(s.TotalSize), s.Version}
}

func statusTable(w io.Writer, s etcdfile.Status) error {
	heads := []string{"HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"}
	columns := statusColumns(s)
	var names, values, lines []string
	for i, head := range heads {
		width := max(len(head), len(columns[i]))
		left := (width - len(head)) / 2
		names = append(names, fmt.Sprintf(" %*s%s%*s ", left, "", head, width-left-len(head), ""))
		values = append(values, fmt.Sprintf(" %*s ", width, columns[i]))
		lines = append(lines, strings.Repeat("─", width+2))
	}
	_, err := fmt.Fprintf(w, "┌%s┐\n│%s│\n├%s┤\n│%s│\n└%s┘\n", strings.Join(lines, "┬"), strings.Join(names, "│"),
		strings.Join(lines, "┼"), strings.Join(values, "│"), strings.Join(lines, "┴"))
	return err
}

func statusFields(w io.Writer, s etcdfile.Status) error {
	_, err := fmt.Fprintf(w, "\"Hash\" : %d\n\"Revision\" : %d\n\"Keys\" : %d\n\"Size\" : %d\n\"Version\" : %s\n", s.Hash, s.Revision, s.TotalKey, s.TotalSize, s.Version)
	return err
}

// SnapshotSave is "keelson snapshot save".
var SnapshotSave = &command.Command{
	Name:    "snapshot save",
	Summary: "Save a snapshot of a running Keelson or etcd.",
	Examples: [2]string{
		"keelson snapshot save snapshot.db",
		"keelson snapshot save - > snapshot.db",
	},
	Usage: []string{"FILE [flags]"},
	Details: `The file is named FILE.part until it is complete and its sha256 is verified. A concurrent save to the same FILE is
refused.

If FILE is -, the snapshot goes to standard output. It is first verified in an unnamed temporary file in TMPDIR.

The command refuses a server that lags behind its cluster, or that cannot tell whether it lags. To save that server's data anyway,
give --lost-quorum.

Give one endpoint only. --command-timeout limits the whole download. The other flags and their environment variables are the same
as in etcdctl: ETCDCTL_ENDPOINTS, ETCDCTL_CACERT and so on.`,
	Needs:     "the FILE",
	MaxArgs:   1,
	Synonyms:  []string{"save"},
	NewRunner: func() command.Runner { return new(saveCommand) },
}

type saveCommand struct {
	file       string
	client     resolve.Client
	lostQuorum bool // accept a server that may lag behind its cluster
}

func (c *saveCommand) Define(f *command.Flags) {
	f.Own("--lost-quorum", lostQuorumHelp, &c.lostQuorum)
	f.Output("the file, its size and the server's version")
	c.client.Destructive = true // another store's snapshot would replace the last good file
	c.client.Define(f)
}

func (c *saveCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	c.file = args[0]
	switch all := c.client.EndpointList(); {
	case c.file == standardOutput && command.IsTerminal(p.Stdout):
		return command.UsageError("standard output is a terminal: redirect it to a file, and give no -t to kubectl exec")
	case c.file == standardOutput && p.WantsJSON():
		return command.UsageError("standard output gets the snapshot: leave out -w json")
	case len(all) > 1:
		return command.UsageError("snapshot must be requested to one selected node, not multiple %v", all)
	}
	ctx, cancel := etcdclient.WithTimeout(ctx, c.client.CommandTimeout) // as in etcdctl, the whole snapshot is one answer
	defer cancel()
	s, err := c.download(ctx, p)
	if err != nil {
		// Detect a timeout by the clock, not by ctx.Err. The server has the same deadline, and may end the stream before ctx.Err is set.
		if end, ok := ctx.Deadline(); ok && !time.Now().Before(end) {
			err = fmt.Errorf("--command-timeout has passed: %w", err)
		}
		return err
	}
	if c.file == standardOutput {
		return nil
	}
	text := fmt.Sprintf("Snapshot saved at %s\n", c.file)
	if s.Version != "" {
		text += "Server version " + s.Version
	}
	return p.Result(map[string]any{"file": c.file, "size": s.Size, "version": s.Version}, text)
}

func (c *saveCommand) download(ctx context.Context, p *command.Program) (etcdclient.Snapshot, error) {
	conn, _, err := c.client.Connect(ctx)
	if err != nil {
		return etcdclient.Snapshot{}, err
	}
	defer conn.Close()
	bar := p.Progress()
	defer bar.Clear()
	to := saveOptions{path: c.file, lostQuorum: c.lostQuorum, bar: bar}
	if c.file == standardOutput {
		return saveToStream(ctx, conn, p.Stdout, to)
	}
	return save(ctx, conn, to)
}

const lostQuorumHelp = "save the server's data even if it lags or has no leader"

// standardOutput is the FILE that stands for standard output.
const standardOutput = "-"

type saveOptions struct {
	path       string
	lostQuorum bool // accept a server that may lag behind its cluster
	bar        *display.ProgressLine
}

// partSuffix marks a file that is still being downloaded.
const partSuffix = ".part"

// save downloads a snapshot. The file gets its final name only after it is verified and synced.
func save(ctx context.Context, conn grpc.ClientConnInterface, to saveOptions) (s etcdclient.Snapshot, err error) {
	unfinished := to.path + partSuffix
	file, err := createPart(unfinished)
	if err != nil {
		return s, err
	}
	// Closing the file releases its lock. So the code below must rename or remove the file before closing it.
	s, err = downloadSnapshot(ctx, conn, file, to)
	if err == nil {
		err = disk.SyncFile(file)
	}
	if err == nil {
		err = disk.RenameFile(unfinished, to.path)
	}
	if err != nil {
		return etcdclient.Snapshot{}, errors.Join(err, os.Remove(unfinished), file.Close())
	}
	if err := (disk.Locked{File: file}).Close(); err != nil {
		return etcdclient.Snapshot{}, err
	}
	return s, disk.SyncDirectory(filepath.Dir(to.path))
}

// saveToStream is like save, but writes to w. It writes nothing before the snapshot is verified, because a pipeline may ignore the
// exit code.
func saveToStream(ctx context.Context, conn grpc.ClientConnInterface, w io.Writer, to saveOptions) (s etcdclient.Snapshot, err error) {
	file, err := os.CreateTemp("", "keelson-snapshot-")
	if err != nil {
		return s, fmt.Errorf("set TMPDIR to a directory with enough free space for the snapshot: %w", err)
	}
	defer file.Close()
	if err := os.Remove(file.Name()); err != nil {
		return s, err
	}
	if s, err = downloadSnapshot(ctx, conn, file, to); err != nil {
		return s, err
	}
	// A write to a full pipe cannot be interrupted, and must not keep the command from ending.
	copied := make(chan error, 1)
	go func() {
		_, err := io.Copy(w, io.NewSectionReader(file, 0, math.MaxInt64))
		copied <- err
	}()
	select {
	case err := <-copied:
		return s, err
	case <-ctx.Done():
		return s, ctx.Err()
	}
}

// downloadSnapshot fills and verifies the file, and shows the progress.
func downloadSnapshot(ctx context.Context, conn grpc.ClientConnInterface, file *os.File, to saveOptions) (etcdclient.Snapshot, error) {
	to.bar.Set("waiting for the server to make the snapshot")
	show := to.bar.Meter(display.Bytes)
	progress := func(done, total int64) { show("saving", done, total) }
	s, err := etcdclient.Save(ctx, conn, file, etcdclient.SaveOptions{LostQuorum: to.lostQuorum, Progress: progress})
	if err != nil {
		err = etcdclient.PlainError(err)
	}
	return s, err
}

var errSaving = errors.New("another snapshot is being saved to the same file")

// createPart creates and locks the temporary file. It reuses a file that a killed process left behind.
func createPart(path string) (*os.File, error) {
	for {
		file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
		if err != nil {
			return nil, err
		}
		hasName, err := lockPart(file)
		if err == nil && hasName {
			if err = file.Truncate(0); err == nil {
				return file, nil
			}
		}
		if err = errors.Join(err, file.Close()); err != nil {
			return nil, err
		}
	}
}

// lockPart locks the file and reports whether it is still at its path. The previous lock holder may have renamed or removed the file.
func lockPart(file *os.File) (hasName bool, err error) {
	switch err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); {
	case errors.Is(err, syscall.EWOULDBLOCK):
		return false, fmt.Errorf("%s: %w", file.Name(), errSaving)
	case err != nil:
		return false, fmt.Errorf("lock %s: %w", file.Name(), err)
	}
	mine, err := file.Stat()
	if err != nil {
		return false, err
	}
	if err = datadir.LeadsTo(file.Name(), mine); errors.As(err, new(*datadir.AlteredError)) {
		return false, nil
	}
	return err == nil, err
}

// SnapshotRestore is "keelson snapshot restore".
var SnapshotRestore = &command.Command{
	Name:    "snapshot restore",
	Summary: "Restore a server's data from a snapshot, with the same flags as etcdutl.",
	Examples: [2]string{
		"keelson snapshot restore snapshot.db --data-dir new --bump-revision 1000000000 --mark-compacted",
		"keelson snapshot restore member/snap/db --data-dir new --skip-hash-check",
	},
	Usage: []string{
		"FILE --data-dir DIR [flags]",
		"FILE --datastore URL [flags]",
		"s3://BUCKET/KEY …",
	},
	Details: `FILE may be a snapshot of Keelson or etcd, or the database of a stopped etcd (member/snap/db). 'keelson restore --from
FILE' is simpler: it raises the revision by itself.

Stop every kube-apiserver first, and give --bump-revision 1000000000 --mark-compacted. Otherwise clients keep cached data that is
newer than the restored data. Leave the two flags out only if nothing was written after the snapshot.

Existing data is never overwritten: DIR must be missing or empty. The command writes the new data to DIR/restoring, and compares
it with the snapshot before moving it into place. If that directory is left behind, the next restore removes it.

The command uses TMPDIR to unpack a gzip file, to download a snapshot from a bucket, and to decrypt an encrypted snapshot. The
decrypted copy is an unnamed temporary file. 'keelson backup list' shows the names of the snapshots in a bucket.

For a new cluster, restore the same file for each member, with its own --name and --initial-advertise-peer-urls. With
--peers, restore it only for the first peer.`,
	Needs:     "the FILE",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(snapshotRestoreCommand) },
}

type snapshotRestoreCommand struct {
	opts          config.Options // the new store's location and member
	source        resolve.Source
	bump          uint64
	markCompacted bool
}

func (c *snapshotRestoreCommand) Define(f *command.Flags) {
	f.Own("--bump-revision N", "raise the revision by N, above every revision that a client has seen", &c.bump)
	f.Own("--mark-compacted", "compact at the raised revision. Required with --bump-revision", &c.markCompacted)
	f.Own("--initial-memory-map-size N", "etcdutl's flag. It has no effect", new(uint64))
	c.source.DefineSkipHash(f)
	c.source.DefineIdentity(f)
	f.Output("one object")
	resolve.DefineNewStore(f, &c.opts)
	c.source.DefineBucket(f)
}

func (c *snapshotRestoreCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	switch {
	case c.bump > 0 != c.markCompacted:
		return command.UsageError("--mark-compacted required if --bump-revision > 0, and disallowed otherwise")
	case c.bump > lineage.MaxKnownRevision:
		return command.UsageError("--bump-revision %d is too large", c.bump)
	}
	if err := resolve.For(p.Flags).RefuseRunning(); err != nil {
		return err
	}
	if err := resolve.CompleteNewStore(p.Flags, &c.opts); err != nil {
		return err
	}
	o := c.source.Named(args[0])
	o.Kind = source.Snapshot
	from, err := resolve.FindSource(ctx, p, o)
	if err != nil {
		return err
	}
	defer from.Close()
	request := restore.Request{From: from, AsIs: true}
	if c.bump > 0 {
		request.Revision = from.Reached() + int64(c.bump)
	}
	result, err := restoreTo(ctx, p, &c.opts, request)
	if err != nil {
		return err
	}
	return c.report(p, from, result)
}

// report prints a summary of the restore and the user's next steps.
func (c *snapshotRestoreCommand) report(p *command.Program, from *source.Source, s restore.Result) error {
	o := &c.opts
	var b strings.Builder
	compared := fmt.Sprintf("All %d changes were read back and are equal", s.Rows)
	if s.Rows == 1 {
		compared = "The only change was read back and is equal"
	}
	fmt.Fprintf(&b, "Restored %s to %s: revision %d, %s, %s, %s. %s to the file's. The hash of the keys is %d (etcdctl endpoint hashkv).\n",
		from.Name, describeDestination(o), s.Revision, display.CompactedAt(s.Compact), human.Count(s.Keys, "key"), human.Count(s.Leases, "lease"), compared, s.Hash)
	if c.bump > 0 {
		fmt.Fprintf(&b, "The snapshot's revision was %d and was raised by %d. Older revisions can no longer be read.\n", s.At.Revision, c.bump)
	}
	others, err := o.Others()
	if err != nil {
		return err
	}
	if o.Datastore == "" && len(others) > 0 {
		fmt.Fprintf(&b, "\nBefore you start any member, restore the same file on %s too. Use the same Keelson version and the same flags, but each member's own --name and --initial-advertise-peer-urls.\n", strings.Join(others, ", "))
	}
	b.WriteString(nextSteps(o))
	if c.bump == 0 {
		fmt.Fprintf(&b, `
If anything was written after the snapshot, clients have seen revisions above %d, and their caches are wrong. Then
restore again with --bump-revision 1000000000 --mark-compacted, so that all clients list again. Or restart every client that
watches (controllers, scheduler, kubelets, operators). In both cases, keep every kube-apiserver stopped until the server responds.
`, s.Revision)
	} else {
		fmt.Fprintf(&b, "\nClients that watched get the error that their revision is compacted, and list again. "+
			"This works only if no client has seen a revision above %d.\nKeep every kube-apiserver stopped until the server responds.\n", s.Revision)
	}
	return p.Result(restoredAsJSON(from, s), b.String())
}
