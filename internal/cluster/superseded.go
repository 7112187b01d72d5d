package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has a member with --peers that gives way to another history. The member writes the note Superseded before it stops, so that
// it does not serve after a crash or a restart either, when the other history may be unreachable.

// giveWay stops this member, because another history serves. The next start decides about its data: only then has it stopped writing.
func (m *manager) giveWay(note *peerspb.Supersession, own *peerspb.State) {
	m.givingWay.Lock()
	defer m.givingWay.Unlock()
	if m.ranked { // that note says the most
		return
	}
	note.Own, m.ranked = own, note.Ranked
	if err := NoteSupersession(m.flags.DataDir, note); err != nil {
		m.member.end(fmt.Errorf("%s, so this member must not serve: %w", note.Why, err))
		return
	}
	m.member.end(&start.Transition{To: start.Superseded, Why: note.Why})
}

// NoteSupersession writes the note datadir.Superseded.
func NoteSupersession(dataDir string, note *peerspb.Supersession) error {
	note.Version = notesVersion
	return writeNote(datadir.Superseded.In(dataDir), note)
}

// NoteOtherHistory carries out start.NoteOther. It updates kept even if it returns an error.
func NoteOtherHistory(dataDir string, kept *start.Kept, led *peerspb.State) error {
	kept.Other = lineage.Decode(led.Lineage)
	kept.OtherRevision = max(kept.OtherRevision, led.Revision)
	note := readSupersession(dataDir)
	if note == nil { // the operator has moved the data away
		return nil
	}
	note.Revision, note.Lineage, note.Ranked = kept.OtherRevision, led.Lineage, false
	for _, f := range led.Forks {
		if !containsFork(kept.Own.Forks, f.Id) {
			noteFork(note, f.Id)
		}
	}
	return NoteSupersession(dataDir, note)
}

// noteFork adds a fork that only the other history has. A recovery of this member overrules it.
func noteFork(note *peerspb.Supersession, id uint64) {
	if !slices.Contains(note.Forks, id) {
		note.Forks = lastOf(append(note.Forks, id), maxForks)
	}
}

// readSupersession returns nil if the member has not given way.
func readSupersession(dataDir string) *peerspb.Supersession {
	note := new(peerspb.Supersession)
	switch err := readNote(datadir.Superseded.In(dataDir), note); {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		note.Why = fmt.Sprintf("this member has stopped serving, because its data has diverged from the cluster's (%v)", err)
	}
	return note
}

// ExamineSuperseded compares a member's data with the other history. It changes nothing.
//
// The member's data is set aside unless Kept.Wrote is set. So Wrote is cleared only by a proof, from the Raft log or from the lineage.
func ExamineSuperseded(ctx context.Context, flags Flags, dir *datadir.Contents) (*start.Kept, error) {
	o := raftOptions(flags, datadir.Database.In(dir.DataDir), dir.RaftPath, slog.New(slog.DiscardHandler))
	o.Database.ReadOnly = true
	o.AcceptMixed = flags.ForceNewCluster
	log, err := raft.Open(ctx, o)
	if err != nil {
		return nil, err
	}
	note := readSupersession(dir.DataDir)
	end := log.Split()
	id, _ := log.Identity()

	// The first proof: a fork has removed this member, and the Raft log has no client's write after the point of that fork.
	f := note.GetSplit()
	provedByRaftLog := f != nil && !log.WroteAfter(raft.Split{Term: f.Term, Index: f.Index, Commit: f.Commit}, isClientData)

	// The second proof: the other lineage has all writes of this one. With exactly the same writes, the two members may have given way to
	// each other, and one of them must keep its data. So that counts only if the other history is sure to stay.
	applied, whole := finalLineage(ctx, log)
	theirs := lineage.Decode(note.GetLineage())
	relation := lineage.Compare(whole, theirs)
	covered := relation == lineage.Behind || relation == lineage.Same && note.GetRanked()
	// A restored member is behind the history that it was meant to replace, and keeps its data too.
	provedByLineage := covered && theirs.KnowsRestoreOf(whole)
	wrote := !provedByRaftLog && !provedByLineage

	own := cmp.Or(note.GetOwn(), new(peerspb.State))
	own.Phase = peerspb.State_SUPERSEDED
	own.Name = flags.Name
	own.PeerUrls = flags.ownURLs()
	own.Leader = 0
	own.Backup = nil
	own.Cluster = id.Cluster
	own.Member = id.Member
	if whole != nil && whole.Point().Reached() > own.Revision { // a damaged member's note has no state
		own.Revision, own.Lineage = whole.Point().Reached(), whole.Encode()
	}
	own.LastTerm = end.Term
	own.LastIndex = end.Index
	kept := &start.Kept{Own: own, Why: note.GetWhy(), Wrote: wrote, Applied: applied, Whole: whole, Other: theirs, OtherRevision: note.GetRevision()}
	return kept, log.Close()
}

// finalLineage returns the lineage of a log that has stopped, without and with its unapplied batches. Each may be nil.
func finalLineage(ctx context.Context, log *raft.Log) (applied, whole *lineage.Lineage) {
	var r mvcc.LineageReader
	add := func(entries []drivers.Entry) (err error) {
		for i := 0; i < len(entries) && err == nil; i++ {
			err = r.Add(&entries[i])
		}
		return err
	}
	bounds, err := log.Load(ctx, false, add)
	if err != nil {
		return nil, nil
	}
	applied = r.Lineage(bounds.End)
	end, err := log.LoadUnapplied(bounds.End, add)
	if err != nil {
		return applied, nil
	}
	return applied, r.Lineage(end)
}

// isClientData reports whether an entry changes keys, users, roles or quotas. The other entries also appear in a cluster without clients.
func isClientData(e drivers.Entry) bool {
	return !slices.Contains([]uint8{
		mvcc.KindBarrier, mvcc.KindMember, mvcc.KindJoined, mvcc.KindCompaction, mvcc.KindAlarm, mvcc.KindLease, mvcc.KindLeaseRevoked,
	}, e.Kind)
}
