package raft

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"

	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/sync/semaphore"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// Identity says which member of which cluster a Raft log belongs to.
type Identity = wal.Identity

// Clustered tells whether there is a Raft log in a directory. An empty one has none.
func Clustered(dir string) (bool, error) {
	if entries, err := os.ReadDir(dir); err == nil && len(entries) == 0 {
		return false, nil
	}
	return wal.Exists(dir)
}

// create makes a Raft log, in an empty directory too.
func create(o Options, id Identity, snap *raftpb.Snapshot) error {
	_ = os.Remove(o.Dir) // if there is anything in it, it stays, and Create says so
	return wal.Create(o.wal(), id, snap)
}

// Bootstrap makes the Raft log of a founding member of a cluster. Every founder does so, with the same voters, and with a database that has the same
// and ends at end: the zero End, but for what was restored. The identity gets the origin that this is.
func Bootstrap(o Options, id Identity, voters []uint64, end drivers.End) error {
	id.Origin = origin(end)
	return create(o.withDefaults(), id, beginning(voters, end, 0))
}

// origin tells from other beginnings the log that a cluster begins with: 0 if it is empty. What is restored has batch ids that are made of all that is in it.
func origin(end drivers.End) uint64 {
	if end == (drivers.End{}) {
		return 0
	}
	return max(binary.BigEndian.Uint64(end.Batch[:]), 1)
}

// Join makes the Raft log of a member that was added to a cluster. It learns everything from the others, but for the origin, without which they do not let it in.
func Join(o Options, id Identity) error {
	return create(o.withDefaults(), id, new(raftpb.Snapshot))
}

// beginning is the marker that a new cluster's Raft log begins with.
func beginning(voters []uint64, end drivers.End, chain uint64) *raftpb.Snapshot {
	return marker(entryID{1, 1}, &raftpb.ConfState{Voters: voters}, end, chain)
}

// Open opens the database, and the Raft log if there is one. It reads what is agreed on from both, down to the last acknowledged write of a server that is the only
// member. From Start on the server takes part in its cluster; until then the log can only be read. It must be closed.
//
// With Database.ReadOnly nothing on the disk changes, and Start is not possible.
//
// Errors: those of sqlite.Open; ErrCorrupt also if the Raft log is damaged, or the database lacks what the Raft log does not have any more.
func Open(ctx context.Context, o Options) (*Log, error) {
	l := &Log{opts: o.withDefaults(), born: rand.Uint64(), hurry: make(chan struct{}, 1), copying: semaphore.NewWeighted(allCopies)}
	l.logger = l.opts.Logger
	l.raftLog.has, l.database.has = "the Raft log", "the database"
	l.ctx, l.stop = context.WithCancel(context.WithoutCancel(ctx))
	l.patience, l.lose = context.WithCancel(l.ctx)
	l.copies.init()
	var err error
	if l.file, err = sqlite.Open(ctx, l.opts.Database); err != nil {
		return nil, err
	}
	l.file.OnSave(l.opts.Flushed)
	l.file.HoldWhile(l.held)
	l.fileCtx, l.fileEnds = context.WithCancel(l.ctx)
	if !o.Database.ReadOnly {
		l.removeCopy() // of before, if it was killed or stopped then
	}
	end, mark := l.file.LastMark()
	_, hash := decodeMark(mark)
	l.tail, l.marked = newTail(end, hash), mark != sqlite.Mark{}
	there, err := Clustered(l.opts.Dir)
	if err == nil && there {
		err = l.openRaftLog(ctx)
	}
	if err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

func (l *Log) openRaftLog(ctx context.Context) (err error) {
	o := l.opts.wal()
	o.Held = l.held
	if l.wal, err = wal.Open(o); err != nil {
		return err
	}
	l.identity.Store(new(l.wal.Identity()))
	l.known, err = l.recall(ctx)
	if err == nil && l.opts.Database.ReadOnly {
		err = l.known.diverged
	}
	return err
}

// Found makes the Raft log of a server that has a database and no Raft log yet, as the only member of its cluster. It comes before Start. The log is in the directory dir, or in
// Options.Dir if that is empty.
func (l *Log) Found(ctx context.Context, id Identity, dir string) error {
	l.opts.Dir = cmp.Or(dir, l.opts.Dir)
	end, mark := l.fileEnd()
	snap := beginning([]uint64{id.Member}, end, 0)
	if entry, hash := decodeMark(mark); entry.index > 0 {
		// There was a Raft log before. This one goes on behind it.
		snap = marker(entryID{entry.index, entry.term + 1}, snap.GetMetadata().GetConfState(), end, hash)
	}
	if err := create(l.opts, id, snap); err != nil {
		return fmt.Errorf("make the Raft log: %w", err)
	}
	return l.openRaftLog(ctx)
}

// Start has this server take part in its cluster, by a network that reaches the others. The only voter leads when it returns, unless its disk cannot be written.
// ErrRemoved if the server's own data tell that it was removed.
func (l *Log) Start(net func(Identity) (Network, error)) error {
	if _, err := os.Stat(l.forcing()); !l.forced && !errors.Is(err, fs.ErrNotExist) {
		return errors.Join(errForcing, err)
	}
	n, err := l.begin(net)
	if err != nil {
		return err
	}
	l.launch(n)
	for onlyVoter(l.known.conf, n.id) {
		_, _, leading, changed := l.Leader()
		if leading || l.Failure() != nil {
			break
		}
		select {
		case <-changed:
		case <-n.failed:
		case <-l.ctx.Done():
			return drivers.ErrClosed
		}
	}
	return nil
}

// Unbegun reports, from when Start asks for the network, whether this founding member of a cluster of several has never had an entry, as far as it knows: its Raft log is
// what Bootstrap has made. Once it is not so, that is on disk.
func (l *Log) Unbegun() bool { return l.unbegun.Load() && l.Applied() <= 1 }

// isUnbegun reports that of a Raft log. Those that begin with entry 1 in term 1 are Bootstrap's, and Found's, where nobody else votes. It may have voted.
func isUnbegun(w *wal.WAL) (bool, error) {
	snap, err := w.Snapshot()
	if err != nil {
		return false, err
	}
	last, err := w.LastIndex()
	if err != nil {
		return false, err
	}
	m := snap.GetMetadata()
	return last == 1 && m.GetIndex() == 1 && m.GetTerm() == 1 && !onlyVoter(m.GetConfState(), w.Identity().Member), nil
}

// begin makes this server's part in the consensus as the Raft log says.
func (l *Log) begin(net func(Identity) (Network, error)) (*node, error) {
	w := l.wal
	if w == nil {
		return nil, fmt.Errorf("open the Raft log: %w", fs.ErrNotExist)
	}
	if l.known.removed {
		return nil, removedError(w.Identity())
	}
	if l.known.diverged != nil {
		return nil, l.known.diverged
	}
	unbegun, err := isUnbegun(w)
	if err != nil {
		return nil, err
	}
	l.unbegun.Store(unbegun)
	network, err := net(w.Identity())
	if err != nil {
		return nil, err
	}
	n, err := newNode(l, w, network)
	if err == nil && onlyVoter(l.known.conf, n.id) {
		// Nobody else can lead, so nobody is waited for.
		err = n.rn.Campaign()
	}
	return n, err
}

// launch begins to take part.
func (l *Log) launch(n *node) {
	l.watchOutsiders()
	// The loop ends first, so that what it has applied goes to the file.
	flushing, stopFlushing := context.WithCancel(context.WithoutCancel(l.ctx))
	running, stop := context.WithCancel(l.ctx)
	n.stop = stop
	l.background.Go(func() {
		defer stopFlushing()
		defer stop()
		_ = n.run(running) // told by fail
	})
	l.background.Go(n.watchTurns)
	l.background.Go(func() { _ = l.flusher(flushing, n) })
	l.node.Store(n)
	l.started.All()
}

// Run does the database's work in the background until ctx ends. Then this server is stopping: an append that waits for a full disk is uncertain from
// then on, rather than keep it from that.
func (l *Log) Run(ctx context.Context) error {
	defer l.lose()
	for {
		replaced := l.replaced.Next()
		l.fileMu.RLock()
		file, fileCtx := l.file, l.fileCtx
		l.fileMu.RUnlock()
		runCtx, cancel := context.WithCancel(ctx)
		end := context.AfterFunc(fileCtx, cancel)
		err := file.Run(runCtx)
		end()
		cancel()
		if fileCtx.Err() == nil { // otherwise the error is of a file that was replaced
			return err
		}
		select {
		case <-replaced:
		case <-ctx.Done():
			return ctx.Err()
		case <-l.ctx.Done():
			return drivers.ErrClosed
		}
	}
}

// Close ends this server's part, brings to the file what waits for it, and closes both logs.
func (l *Log) Close() error {
	l.closeOnce.Do(func() {
		l.stop()
		l.background.Wait()
		l.closeErr = l.outsiders.Close()
		if l.wal != nil {
			l.closeErr = errors.Join(l.closeErr, l.wal.Close())
		}
		l.fileMu.Lock()
		defer l.fileMu.Unlock()
		if l.file != nil {
			l.closeErr = errors.Join(l.closeErr, l.file.Close())
			l.file = nil
		}
	})
	return l.closeErr
}
