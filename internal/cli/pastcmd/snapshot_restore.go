package pastcmd

import (
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/server/config"
)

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
	flaggroup.DefineDestination(f, &c.opts)
	c.source.DefineBucket(f)
}

func (c *snapshotRestoreCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	switch {
	case c.bump > 0 != c.markCompacted:
		return command.UsageError("--mark-compacted required if --bump-revision > 0, and disallowed otherwise")
	case c.bump > headroom.MaxKnown:
		return command.UsageError("--bump-revision %d is too large", c.bump)
	}
	if err := resolve.For(p.Flags).RefuseRunning(); err != nil {
		return err
	}
	if err := flaggroup.CompleteDestination(p.Flags, &c.opts); err != nil {
		return err
	}
	o := c.source.Named(args[0])
	o.Kind = source.Snapshot
	from, err := flaggroup.FindSource(ctx, p, o)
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
		from.Name, describeDestination(o), s.Revision, display.CompactedAt(s.Compact), units.Count(s.Keys, "key"), units.Count(s.Leases, "lease"), compared, s.Hash)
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
