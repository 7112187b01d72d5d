package sim

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/migrate"
	"github.com/keelson-io/keelson/server/config"
)

// In these disasters keelson migrate makes the store's new data.

const promiseMoveKeeps = "a migration from a live source keeps its revisions"

// migrateAll makes new disks for the members that need data, and restarts the cluster on them.
func (w *world) migrateAll(write func(n *node, dataDir string) error) {
	targets, disks := w.members(), map[*node]string{}
	if w.plan.peers {
		targets = []*node{w.firstPeer()}
	}
	for _, n := range targets {
		w.tell("$ keelson migrate for %s", n)
		w.await("the migration", func() error {
			disks[n] = w.emptyDir()
			return write(n, filepath.Join(disks[n], dataMount, "data"))
		})
		if raft := filepath.Join(disks[n], dataMount, "data/member/raft"); w.plan.walDir { // the command has no flag for that
			wal := filepath.Join(disks[n], walMount, "wal")
			w.must(os.MkdirAll(wal, 0o700))
			if err := os.Rename(raft, filepath.Join(wal, "raft")); !os.IsNotExist(err) { // a single server makes its own
				w.must(err)
			}
		}
	}
	w.wipeAll()
	for n, dir := range disks {
		n.insert(dir)
	}
	w.amidFaults(func() { w.enableAll(w.servers()) })
	w.settle()
}

func (w *world) migrateFrom(source ...string) {
	w.migrateAll(func(n *node, dataDir string) error {
		_, err := w.keelson(slices.Concat([]string{"migrate", "--yes", "--to=dir:" + dataDir}, source, w.identityFlags(n))...)
		return err
	})
}

func (w *world) migrateBackup() {
	last := w.uploadedMark(w.members()...)
	each(w.servers(), (*node).disable)
	w.migrateFrom(append(w.readerFlags(), "--from="+w.destination(), fmt.Sprint("--at=", w.record.Last()))...)
	w.checkRestored(w.record.Last(), last)
	switch c := w.contents(w.nodes[0]); {
	case c.has(last):
		w.fail(promiseMoments, "the copy of revision %d has %s", w.record.Last(), last.key)
	case !lineage.GuessRaised(last.revision, c.Header.Revision): // a server that sees the backup raises too, but by less
		w.fail(promiseRaise, "the migration has not raised revision %d: the store is at %d", last.revision, c.Header.Revision)
	}
}

// migrateSnapshot uses one file twice. Nothing in it shows the first copy, so only a true clock keeps the second above that.
func (w *world) migrateSnapshot() {
	safe, file := w.mark(w.nodes[0]), filepath.Join(w.emptyDir(), "snapshot.db")
	w.insist("snapshot save " + file + " --endpoints=" + w.nodes[0].clientURL())
	for range 2 {
		last := w.mark(w.members()...)
		w.migrateFrom("--from=snapshot:" + file)
		w.checkKept(promiseDurable, safe)
		w.checkRestored(w.record.Last(), last)
	}
}

// migrateLive calls package migrate, because the command would dial its source outside the simulated network.
func (w *world) migrateLive() {
	last, shell := w.mark(w.members()...), w.net.Host(clientHost).Start()
	defer shell.Kill()
	client := etcdclient.Options{DialTimeout: callTimeout, CommandTimeout: writeBound, Machine: machine.Machine{Network: shell}}
	if w.login.wanted.Load() {
		client.User = "root:" + rootPassword
	}
	dialer, err := etcdclient.NewDialer(client)
	w.must(err)
	w.migrateAll(func(n *node, dataDir string) error {
		member, _, err := config.Load(config.Input{Args: append(w.identityFlags(n), "--peer-auto-tls")}) // the peer URLs may need TLS
		w.must(err)
		_, err = migrate.Run(context.Background(), migrate.Options{
			From: migrate.Place{Kind: migrate.Endpoint, Where: n.clientURL()}, To: migrate.Place{Kind: migrate.KeelsonDir, Where: dataDir},
			Client: migrate.Client{Dialer: dialer}, Member: member, Logger: slog.New(slog.DiscardHandler),
		})
		return err
	})
	w.checkKept(promiseDurable, last)
	w.checkState(w.nodes[0], w.record.Last())
	// A lease may end on the source after the copy. A backup that shows that makes the server raise its revision.
	if next := w.mark(w.members()...); isRaised(next.revision, last) && !hasBackups(w.plan) {
		w.fail(promiseMoveKeeps, "the store has gone from revision %d to %d", last.revision, next.revision)
	}
}

// replaceCommand migrates an earlier revision over the busy store. If the source is a data directory, only the host can raise it.
func (h hosting) replaceCommand(revision int64) []string {
	source := append(h.readerFlags(), "--from="+h.place()+"/"+h.folder(), fmt.Sprint("--at=", revision))
	if h.dice.chance(60) {
		file, dir := filepath.Join(h.emptyDir(), "snapshot.db"), h.newDir()
		h.await("a snapshot of the backup", func() error {
			_, err := h.keelson(append([]string{"migrate", "--yes", "--to=snapshot:" + file}, source...)...)
			return err
		})
		h.insist("snapshot restore " + file + " --data-dir=" + dir)
		source = []string{"--from=dir:" + dir}
	}
	own := h.files.path("operator")
	return append([]string{
		"migrate", "--yes", "--to=store:" + busyStore, "--replace", "--to-host=" + h.nodes[0].clientURL(),
		"--to-cert=" + own + ".crt", "--to-key=" + own + ".key", "--to-cacert=" + h.files.path("ca.crt"),
	}, source...)
}
