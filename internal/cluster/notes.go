package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"slices"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has what a member with --peers remembers beside its log: the forks of its history, and the URLs that it has left behind.
// They are not in the log, because an older version would scrub them. Each member copies the forks from the others.

const (
	notesVersion = 1
	// maxForks and maxLeftBehind limit the notes. The oldest are dropped.
	maxForks, maxLeftBehind = 32, 256
	// maxRemovals limits one fork. A cluster has extra members while it replaces some.
	maxRemovals = 2 * membership.MaxSize
)

type versioned interface {
	proto.Message
	GetVersion() uint32
}

// readNote reads a file of the member directory. It returns fs.ErrNotExist if there is none.
func readNote(path string, into versioned) error {
	data, err := os.ReadFile(path)
	if err == nil {
		err = proto.Unmarshal(data, into)
	}
	if err == nil && into.GetVersion() != notesVersion {
		err = fmt.Errorf("it has version %d, and this Keelson knows only %d", into.GetVersion(), notesVersion)
	}
	if err != nil {
		proto.Reset(into)
		return fmt.Errorf("read %s: %w", path, err)
	}
	return nil
}

// writeNote replaces a file of the member directory. After a crash the file is the old or the new one.
func writeNote(path string, note versioned) error {
	data, err := proto.Marshal(note)
	if err == nil {
		err = datadir.WriteFile(path, data)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}

// A notebook has a member's notes. Any goroutine may read them.
type notebook struct {
	*replica
	notes atomic.Pointer[peerspb.Notes]
}

func loadNotebook(r *replica) *notebook {
	b, notes := &notebook{replica: r}, new(peerspb.Notes)
	if err := readNote(datadir.Notes.In(r.flags.DataDir), notes); err != nil && !errors.Is(err, fs.ErrNotExist) {
		r.logger.Warn("this member's notes are ignored. It learns the recoveries of its cluster from the other members", "error", err)
	}
	b.notes.Store(notes)
	return b
}

// change must not be called concurrently. The change holds until the next start even if it cannot be written.
func (b *notebook) change(change func(*peerspb.Notes)) error {
	n := proto.CloneOf(b.notes.Load())
	change(n)
	n.Version = notesVersion
	n.Forks = lastOf(n.Forks, maxForks)
	n.LeftBehind = lastOf(n.LeftBehind, maxLeftBehind)
	b.notes.Store(n)
	return writeNote(datadir.Notes.In(b.flags.DataDir), n)
}

func lastOf[T any](all []T, most int) []T { return all[max(len(all)-most, 0):] }

// hasFork reports whether a log is of a fork's history. The entry that removes a member is never scrubbed, and never moves.
func hasFork(ix *mvcc.Index, f *peerspb.Fork) bool {
	return len(f.Removals) > 0 && len(f.Removals) <= maxRemovals && !slices.ContainsFunc(f.Removals, func(r *peerspb.Removal) bool {
		return r.Position == 0 || removalPosition(ix, r.Member) != r.Position
	})
}

func containsFork(forks []*peerspb.Fork, id uint64) bool {
	return slices.ContainsFunc(forks, func(f *peerspb.Fork) bool { return f.Id == id })
}

// removalPosition returns the position of the entry that removed a member, or 0.
func removalPosition(ix *mvcc.Index, id uint64) int64 {
	removed := ix.RemovedMembers()
	if i := slices.IndexFunc(removed, func(x *mvcc.Member) bool { return x.ID == id }); i >= 0 {
		return removed[i].Position()
	}
	return 0
}

// forks returns the forks of this member's history. The notes may have others, if older files were put back beside them.
func (b *notebook) forks(ix *mvcc.Index) []*peerspb.Fork {
	return slices.DeleteFunc(slices.Clone(b.notes.Load().GetForks()), func(f *peerspb.Fork) bool { return !hasFork(ix, f) })
}

// learnForks notes the forks of this history that other members know.
func (b *notebook) learnForks(survey selfmanage.Survey) {
	ix := b.store.Index()
	known := b.forks(ix)
	all := slices.Clone(known)
	for _, a := range survey {
		for _, f := range lastOf(a.State.GetForks(), maxForks) {
			ofThisHistory := a.State.Cluster == b.Self().Cluster && hasFork(ix, f)
			if ofThisHistory && !containsFork(all, f.Id) {
				all = append(all, f)
			}
		}
	}
	slices.SortStableFunc(all, func(a, b *peerspb.Fork) int { return cmp.Compare(a.Removals[0].Position, b.Removals[0].Position) })
	if all = lastOf(all, maxForks); slices.Equal(all, known) {
		return
	}
	if err := b.change(func(n *peerspb.Notes) { n.Forks = all }); err != nil {
		b.logger.Warn("the recoveries of this cluster cannot be recorded", "error", err)
	}
}

// beginFork notes where the Raft log ends, before ForceNew replaces it. A member that comes back compares its own log with that point, to
// tell whether it has writes that the fork lacks.
func (b *notebook) beginFork(resumed bool) error {
	if resumed && b.notes.Load().Forking != nil {
		return nil
	}
	var at raft.Split // stays zero if the end is no longer known. The other members then keep their data
	if !resumed {
		at = b.log.Split()
	}
	return b.change(func(n *peerspb.Notes) {
		n.Forking = &peerspb.Fork{
			Id: rand.Uint64(), Name: b.flags.Name, Recovery: b.forcing.recovery, Overrules: b.forcing.revived.GetForks(),
			Term: at.Term, Index: at.Index, Commit: at.Commit,
		}
	})
}

// nameRemovals notes whom the fork is about to remove, unless an earlier attempt has done so. After a crash in the middle of the
// removals, the log no longer shows which of them belong to the fork.
func (b *notebook) nameRemovals(ctx context.Context) error {
	// A recovery must be a fork even if it has nobody to remove, or an old copy would not give way to it. So must the forced start of a
	// pair, or the witness's records from before it would stop the next start.
	if b.forcing.recovery || b.witnessed {
		if err := b.addPlaceholder(ctx); err != nil {
			return err
		}
	}
	ix := b.store.Index()
	if f := b.notes.Load().Forking; f == nil || len(f.Removals) > 0 {
		return nil
	}
	return b.change(func(n *peerspb.Notes) {
		for _, x := range ix.Members() {
			if x.ID != b.Self().Member {
				n.Forking.Removals = append(n.Forking.Removals, &peerspb.Removal{Member: x.ID})
			}
		}
	})
}

// endFork notes the fork, once the other members are removed.
func (b *notebook) endFork(ix *mvcc.Index) error {
	return b.change(func(n *peerspb.Notes) {
		f := n.Forking
		n.Forking = nil
		for _, r := range f.GetRemovals() {
			r.Position = removalPosition(ix, r.Member)
		}
		if len(f.GetRemovals()) > 0 {
			n.Forks = append(n.Forks, f)
		}
	})
}

// addPlaceholder gives a member without others a learner to remove, because all versions recognise a fork by its removals.
// Raft's configuration never has that learner.
func (r *replica) addPlaceholder(ctx context.Context) error {
	if all := r.store.Index().Members(); len(all) != 1 || all[0].ID != r.Self().Member {
		return nil
	}
	add := &mvcc.AddMember{Member: &pb.Member{ID: newMemberID(), IsLearner: true}, MaxLearners: 1}
	_, err := r.store.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), add, 0)
	return err
}

// ownForks returns the forks of this member's history. It returns none before the store is loaded.
func (b *notebook) ownForks() []*peerspb.Fork {
	if b.store == nil {
		return nil
	}
	return b.forks(b.store.Index())
}
