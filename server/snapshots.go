package server

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/server/snapshot"
)

// snapshotOptions chooses the directory for snapshots. It uses --snapshot-dir if that is set. The default is the store's directory,
// or the system's temporary directory if the store has no local files.
func (n *Node) snapshotOptions(cluster uint64) snapshot.Options {
	n.checkSnapshotDir(cluster)
	o := snapshot.Options{Store: n.store, Logger: n.logger}
	o.Raft = func() (term, index uint64) {
		index, _ = n.group.indexes()
		return n.group.term(), index
	}
	o.Dir = n.ownDir(os.TempDir(), cluster)
	switch {
	case !n.hasFiles():
		o.Members = n.group.Members // a shared log does not list the members
	case n.opts.SnapshotDir == "":
		o.Dir = filepath.Join(n.opts.DataDir, "member")
	}
	return o
}

// checkSnapshotDir falls back to the default directory if no subdirectory can be created in --snapshot-dir. That is better than making no
// snapshots. Also, the flag may be set by accident, through an ETCD_SNAPSHOT_DIR variable that was meant for another program.
func (n *Node) checkSnapshotDir(cluster uint64) {
	if n.opts.SnapshotDir == "" {
		return
	}
	if err := syncdir.MkdirAll(n.ownDir("", cluster)); err != nil {
		n.logger.Warn("snapshots cannot be made in --snapshot-dir; the default directory is used", "error", err)
		n.opts.SnapshotDir = ""
	}
}

// ownDir returns this server's subdirectory of --snapshot-dir, or of the given directory if that flag is not set. Other servers may
// share the parent directory. The name includes the cluster ID, because member IDs can repeat across clusters.
func (n *Node) ownDir(usual string, cluster uint64) string {
	return filepath.Join(cmp.Or(n.opts.SnapshotDir, usual), fmt.Sprintf("keelson-%x-%x", cluster, n.member.Load()))
}
