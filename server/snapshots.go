package server

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/server/snapshot"
)

// snapshots says how snapshots are made: where the options say, or beside the data, or, where those are in another place, where temporary files are.
func (n *Node) snapshots(cluster uint64) snapshot.Options {
	n.checkSnapshotDir(cluster)
	o := snapshot.Options{Store: n.store, Logger: n.logger}
	o.Raft = func() (term, index uint64) {
		index, _ = n.group.indexes()
		return n.group.term(), index
	}
	o.Dir = n.ownDir(os.TempDir(), cluster)
	switch {
	case !n.hasFiles():
		o.Members = n.group.Members // the log does not have them
	case n.opts.SnapshotDir == "":
		o.Dir = filepath.Join(n.opts.DataDir, "member")
	}
	return o
}

// checkSnapshotDir does without a --snapshot-dir that cannot be written. ETCD_SNAPSHOT_DIR may be meant for another program, and
// a snapshot that is made elsewhere is better than none.
func (n *Node) checkSnapshotDir(cluster uint64) {
	if n.opts.SnapshotDir == "" {
		return
	}
	if err := os.MkdirAll(n.ownDir("", cluster), 0o700); err != nil {
		n.logger.Warn("snapshots cannot be made in --snapshot-dir; the default directory is used", "error", err)
		n.opts.SnapshotDir = ""
	}
}

// ownDir is this server's own directory under --snapshot-dir, or under another one if that is not given: others may have the same. Members of different clusters may have one id.
func (n *Node) ownDir(usual string, cluster uint64) string {
	return filepath.Join(cmp.Or(n.opts.SnapshotDir, usual), fmt.Sprintf("keelson-%x-%x", cluster, n.member.Load()))
}
