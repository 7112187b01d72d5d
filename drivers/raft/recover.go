package raft

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"slices"
	"syscall"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
)

// recovered is the state after Open has replayed the committed Raft entries.
type recovered struct {
	// last is the last replayed entry.
	last entryID
	// conf is the configuration after the last replayed entry. confIndex is the index of the entry that produced conf.
	conf      *raftpb.ConfState
	confIndex uint64
	// removed is set if this member has left the configuration.
	removed bool
	// inDB is the entry of the last batch that the database had at the start.
	inDB entryID
	// diverged is set if the Raft log does not match the database. Start then fails with this error.
	diverged error
}

// recoverState replays the Raft log up to the persisted commit index. If this member is the only voter, recoverState also replays the
// later entries. With one voter, an entry is committed as soon as it is persisted.
func (l *Log) recoverState(ctx context.Context) (recovered, error) {
	snap, err := l.wal.Snapshot()
	if err != nil {
		return recovered{}, err
	}
	if err := l.beginTail(snap); err != nil {
		return recovered{}, err
	}
	m, self := snap.GetMetadata(), l.wal.Identity().Member
	r := recovered{last: entryID{m.GetIndex(), m.GetTerm()}, conf: m.GetConfState(), confIndex: m.GetIndex()}
	// This member was removed if the marker (Raft's snapshot) does not list it. A member that is still joining has no marker (index 0).
	r.removed = m.GetIndex() > 0 && !isMember(r.conf, self)
	_, mark := l.db.LastMark()
	r.inDB, _ = decodeMark(mark)
	hs, _, err := l.wal.InitialState()
	if err != nil {
		return recovered{}, err
	}
	err = l.replay(ctx, &r, func() bool { return r.last.index < hs.GetCommit() || onlyVoter(r.conf, self) })
	// A member with other voters gets the missing entries from its leader. The only voter has no such source, and would reuse their indexes.
	replayedAll := err == nil && r.diverged == nil
	if replayedAll && onlyVoter(r.conf, self) && l.aheadOf(snap, r.last) {
		r.diverged = fmt.Errorf("%w (%s). %s", errOldRaftLog, l.paths(), joinAgain)
	}
	return r, err
}

var errOldRaftLog = fmt.Errorf("%w: the Raft log is older than the database, so the newest writes may be missing. Perhaps the two were copied at different times. To continue with the data of the database, run keelson repair, or start the server once with --force-new-cluster", drivers.ErrCorrupt)

// aheadOf reports whether the database has a batch that is newer than the last Raft entry. As an exception, it returns false if the
// database ends exactly at the marker (snap). In that case the database may be a fetched copy, and only a fetched copy may be ahead.
func (l *Log) aheadOf(snap *raftpb.Snapshot, last entryID) bool {
	end, mark := l.db.LastMark()
	entry, _ := decodeMark(mark)
	markerEnd, _, err := decodeMarkerData(snap.GetData())
	return err == nil && end != markerEnd && entry.index > last.index
}

// replay applies the Raft entries after r.last. It calls the callback before each entry, and stops when the callback returns false.
func (l *Log) replay(ctx context.Context, r *recovered, more func() bool) error {
	last, err := l.wal.LastIndex()
	if err != nil {
		return err
	}
	_, mark := l.db.LastMark()
	inDB, _ := decodeMark(mark)
	for r.last.index < last && r.diverged == nil && more() {
		entries, err := l.wal.Entries(r.last.index+1, last+1, flushBytes)
		if err != nil {
			return l.withRemedy(err)
		}
		for _, e := range entries {
			if !more() {
				break
			}
			err := l.replayEntry(r, e, inDB.index)
			if errors.Is(err, drivers.ErrDiverged) {
				r.diverged = err
				break
			}
			if err != nil {
				return l.withRemedy(err)
			}
			r.last = entryID{e.GetIndex(), e.GetTerm()}
		}
		if l.opts.Database.ReadOnly || l.tail.pending() == 0 {
			continue
		}
		// The database must not get a batch before its Raft entry is certainly on disk.
		if err := l.wal.Repair(); err != nil {
			return err
		}
		if err := l.flush(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (l *Log) replayEntry(r *recovered, e *raftpb.Entry, inDB uint64) error {
	if err := checkLeadsTo(e, r.inDB); err != nil {
		return err
	}
	cc, err := confChangeOf(e)
	switch {
	case err != nil:
		return err
	case cc != nil:
		r.conf, r.confIndex = changed(r.conf, cc), e.GetIndex()
		for _, change := range cc.AsV2().GetChanges() {
			if change.GetNodeId() == l.wal.Identity().Member {
				r.removed = change.GetType() == raftpb.ConfChangeRemoveNode
			}
		}
	case len(e.Data) > 0 && e.GetIndex() > inDB:
		err = l.applyToTail(e, func(drivers.BatchID) bool { return true })
		if errors.Is(err, drivers.ErrConflict) {
			return nil // every member skips this command
		}
	}
	return err
}

// checkLeadsTo fails if a committed entry takes the place of one that the database already has. Terms never fall along one history.
// Such a member would skip the new entries as already applied, and serve writes that the others lack.
func checkLeadsTo(e *raftpb.Entry, inDB entryID) error {
	if e.GetIndex() <= inDB.index && e.GetTerm() > inDB.term {
		return fmt.Errorf("%w: entry %d of Raft's log is from term %d, but the database has entry %d from term %d. %s",
			drivers.ErrDiverged, e.GetIndex(), e.GetTerm(), inDB.index, inDB.term, refounded)
	}
	return nil
}

// changed returns a copy of conf with cc applied. It need not handle joint configurations, which are never proposed.
func changed(conf *raftpb.ConfState, cc raftpb.ConfChangeI) *raftpb.ConfState {
	out := proto.CloneOf(conf)
	for _, c := range cc.AsV2().GetChanges() {
		id := c.GetNodeId()
		isID := func(i uint64) bool { return i == id }
		out.Voters, out.Learners = slices.DeleteFunc(out.Voters, isID), slices.DeleteFunc(out.Learners, isID)
		switch c.GetType() {
		case raftpb.ConfChangeAddNode:
			out.Voters = append(out.Voters, id)
		case raftpb.ConfChangeAddLearnerNode:
			out.Learners = append(out.Learners, id)
		}
	}
	return out
}

var (
	errGap     = errors.New("the writes between them are missing")
	errForeign = fmt.Errorf("%w: the database does not belong to this Raft log", drivers.ErrCorrupt)
)

// checkMarker checks that the database is consistent with the marker (Raft's snapshot). The check must precede the removal of old
// segments. Those may belong to a copy that was put back, and hold its newest writes.
func (l *Log) checkMarker(snap *raftpb.Snapshot) error {
	markerEnd, _, err := decodeMarkerData(snap.GetData())
	switch end, _ := l.db.LastMark(); {
	case err != nil:
		return err
	case end.Position < markerEnd.Position: // the database is an old copy, or was cut off
		return fmt.Errorf("%w: the database ends at position %d, but the Raft log begins at %d, and %w", wal.ErrMixed, end.Position, markerEnd.Position, errGap)
	case end.Position == markerEnd.Position && end != markerEnd: // the database is another store's, or has another history
		return errForeign
	}
	return nil
}

// beginTail resets the tail to the end of the database. The marker must have passed checkMarker.
func (l *Log) beginTail(snap *raftpb.Snapshot) error {
	markerEnd, chained, err := decodeMarkerData(snap.GetData())
	if err != nil {
		return err
	}
	end, mark := l.db.LastMark()
	entry, hash := decodeMark(mark)
	if end == markerEnd && entry.index == 0 { // the last batch is older than the Raft log, so only the marker has the hash
		hash = chained
	}
	l.tail.reset(end, hash)
	return nil
}

func removedError(id wal.Identity) error { return fmt.Errorf("member %x: %w", id.Member, ErrRemoved) }

// The code below decides what a member does if its Raft log is damaged, or may have lost its end. See DESIGN.md, "The end of the Raft log".

// withRemedy adds the paths and a remedy to an error about damage in the Raft log. It returns other errors unchanged.
func (l *Log) withRemedy(err error) error {
	switch {
	case !errors.Is(err, drivers.ErrCorrupt):
		return err
	case errors.Is(err, errForeign):
		return fmt.Errorf("%w (%s). Check --data-dir and --wal-dir", err, l.paths())
	case errors.Is(err, errGap):
		return fmt.Errorf("%w (%s). %s Otherwise the database was cut off. %s %s", err, l.paths(), goBackToCopy, runRepair, joinAgain)
	case errors.Is(err, wal.ErrMixed):
		return fmt.Errorf("%w (%s). %s %s %s", err, l.paths(), goBackToCopy, keepNewer, joinAgain)
	}
	return fmt.Errorf("%w. %s %s", err, runRepair, joinAgain)
}

const runRepair = "Run keelson repair with this --data-dir and --wal-dir: it says what can be saved, and changes nothing without --apply."

func (l *Log) paths() string {
	return fmt.Sprintf("the database is %s, and the Raft log is in %s", l.opts.Database.Path, l.opts.Dir)
}

// EndUncertain reports whether the Raft log may have lost acknowledged writes at its end. Open has then logged a warning. A crash alone
// loses no acknowledged write. But it can leave an end that looks the same as one that the disk has damaged.
func (l *Log) EndUncertain() bool { return l.endUncertain }

// noteDoubt warns if the end of the Raft log is uncertain. Call it after the replay.
func (l *Log) noteDoubt() {
	d := l.wal.Doubt()
	if d == nil {
		return
	}
	l.endUncertain = true
	end, _ := l.tail.ends()
	l.logger.Warn("the end of the Raft log is uncertain", "file", d.Path, "offset", d.Offset, "reason", d.Why, "last-certain-position", end.Position)
}

// closeRaftLog closes the Raft log after the loop has ended. It leaves no stop note while a doubt about the end still matters, because
// the note would hide that doubt from the next start.
func (l *Log) closeRaftLog() error {
	n := l.node.Load()
	neverStarted := n == nil && l.wal.Doubt() != nil
	unconfirmed := n != nil && (n.abstaining > 0 || n.lost != nil) // no leader has confirmed the end yet, or one has disproved it
	if neverStarted || unconfirmed {
		return l.wal.Close()
	}
	return l.wal.Stop(l.savedAtStop())
}

// abstainTimeouts is the number of election timeouts for which a member with an uncertain end stays out of elections. That is enough
// for the other members to elect a leader. The limit is needed because a power failure can leave all members uncertain.
const abstainTimeouts = 3

// beginAbstaining keeps a member with an uncertain end out of elections. Its vote could elect a member that lacks an acknowledged
// write. With fewer than three voters, every voter has all such writes.
func (n *node) beginAbstaining() {
	if n.log.endUncertain && len(n.conf.Load().GetVoters()) >= 3 {
		n.abstaining = abstainTimeouts * n.log.opts.electionTicks()
	}
}

// tickAbstaining replaces Raft's tick while the member abstains, so that it starts no election. A learner logs nothing, because it has
// no vote. It abstains all the same, because the entry that promoted it may be among the lost ones.
func (n *node) tickAbstaining() {
	if n.abstaining--; n.abstaining == 0 && slices.Contains(n.conf.Load().GetVoters(), n.id) {
		n.logger.Warn("no leader has confirmed the end of this member's Raft log; the member now takes part in elections, although it may lack writes that it has acknowledged")
	}
}

// admits reports whether Raft may see a message, given that this member may have lost entries. It sets n.lost if m proves such a loss.
func (n *node) admits(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgVote, raftpb.MsgPreVote, raftpb.MsgTimeoutNow:
		return n.abstaining == 0
	case raftpb.MsgApp:
		if err := cmp.Or(n.checkCommitted(m), n.checkTakeoverKnown(m)); err != nil {
			n.lost = err
			return false
		}
	case raftpb.MsgHeartbeat:
		if m.GetTerm() < n.rn.BasicStatus().GetTerm() {
			break
		}
		// A heartbeat's commit index is never above the last entry that this member has acknowledged to the sender.
		if last, err := n.wal.LastIndex(); err == nil && m.GetCommit() > last {
			n.lost = fmt.Errorf("%w: the Raft log in %s ends at entry %d, but this member has acknowledged entry %d. Remove this member from the cluster, empty its data directory and add it again",
				drivers.ErrCorrupt, n.log.opts.Dir, last, m.GetCommit())
			return false
		}
		if n.abstaining > 0 {
			// A committed entry of the leader's own term comes after everything that earlier leaders have committed.
			if term, err := n.wal.Term(m.GetCommit()); err == nil && term == m.GetTerm() {
				n.abstaining = 0
			}
		}
	}
	return true
}

// The code below tells lost writes from a torn write (R12). See DESIGN.md, "The end of the Raft log".

// commitNote is the file datadir.Committed. It names a committed entry, in big-endian numbers:
//
//	index (8), term (8), CRC-32 of both (4)
//
// The file needs no sync, and its errors are only logged: an old, damaged or missing note only proves less. Only the loop uses it.
type commitNote struct {
	file    *os.File // nil if it cannot be opened; the methods of os.File then return an error
	failure error    // why it cannot be opened
	warned  bool     // the last write has failed
	entry   entryID  // the newest entry with data that is known to be committed
	written entryID
	lost    bool // a loss is proven, and is not recorded yet
}

const commitNoteBytes = 20

func encodeCommitNote(e entryID) (b [commitNoteBytes]byte) {
	binary.BigEndian.PutUint64(b[:], e.index)
	binary.BigEndian.PutUint64(b[8:], e.term)
	binary.BigEndian.PutUint32(b[16:], crc32.ChecksumIEEE(b[:16]))
	return b
}

func openCommitNote(dir string) (c commitNote) {
	c.file, c.failure = owner.OpenFile(datadir.Committed.Beside(dir), os.O_CREATE|os.O_RDWR|syscall.O_NOFOLLOW, 0o600)
	c.entry = readCommitNote(c.file)
	c.written = c.entry
	return c
}

// readCommitNote returns the zero value if the file is nil, or has no valid note.
func readCommitNote(file *os.File) entryID {
	var b [commitNoteBytes]byte
	_, _ = file.ReadAt(b[:], 0)
	if e := (entryID{binary.BigEndian.Uint64(b[:]), binary.BigEndian.Uint64(b[8:])}); encodeCommitNote(e) == b {
		return e
	}
	return entryID{}
}

// notedCommit returns the entry that the note of a Raft log names, or the zero value. It changes nothing.
func notedCommit(dir string) entryID {
	file, _ := os.OpenFile(datadir.Committed.Beside(dir), os.O_RDONLY|syscall.O_NOFOLLOW, 0)
	defer file.Close()
	return readCommitNote(file)
}

func (c *commitNote) write() error {
	if c.entry == c.written {
		return nil
	}
	b := encodeCommitNote(c.entry)
	if _, err := c.file.WriteAt(b[:], 0); err != nil {
		return cmp.Or(c.failure, err)
	}
	c.written = c.entry
	return nil
}

func (c *commitNote) close() {
	if !c.lost {
		_ = c.write()
	}
	_ = c.file.Close()
}

func (n *node) writeCommitNote() {
	err := n.commitNote.write()
	if err != nil && !n.commitNote.warned {
		n.logger.Warn("the last commit cannot be recorded, so the next start could miss a loss at the end of the Raft log", "error", err)
	}
	n.commitNote.warned = err != nil
}

// displacesCommitted reports whether the committed entry e proves that the noted one is lost. Terms never fall along one history,
// and a leader appends after all committed entries. The second test is needed because the term may have been lost too.
func (n *node) displacesCommitted(e *raftpb.Entry) bool {
	noted := n.commitNote.entry
	proposedHere := n.state == raft.StateLeader && e.GetTerm() == n.term.Load()
	return e.GetIndex() <= noted.index && (e.GetTerm() > noted.term || proposedHere)
}

// detectLoss is called before entries are applied, so a loss is recorded before a read that waits for them.
func (n *node) detectLoss(entries []*raftpb.Entry) {
	if i := slices.IndexFunc(entries, n.displacesCommitted); i >= 0 {
		n.lostFrom(entries[i].GetIndex())
	}
	if len(entries) > 0 {
		n.recordLoss()
	}
}

// detectLossAtStart is for the only voter, whose reads wait for no entry. No other member can bring back what its Raft log lacks.
func (n *node) detectLossAtStart() {
	if last, err := n.wal.LastIndex(); err == nil && n.onlyVoterSinceStart && last < n.commitNote.entry.index {
		n.lostFrom(last + 1)
		n.recordLoss()
	}
}

func (n *node) lostFrom(first uint64) {
	c := &n.commitNote
	n.logger.Error("the Raft log has lost committed entries", "first", first, "last", c.entry.index)
	c.entry, c.lost = entryID{}, true
}

// recordLoss records a proven loss. After a failure the next call tries again. The loss is recorded before the note is lowered. Otherwise a
// crash in between would destroy the only proof.
func (n *node) recordLoss() {
	c := &n.commitNote
	if !c.lost {
		return
	}
	if err := datadir.NoteLoss(n.log.opts.Database.Path); err != nil {
		return
	}
	c.lost = false
	n.writeCommitNote()
	_ = disk.SyncFile(c.file) // or a power cut could bring back a loss that the operator has accepted
	if tell := n.log.opts.LostCommitted; tell != nil {
		tell()
	}
}

// noteCommitted is called after entries were applied and answered.
func (n *node) noteCommitted(entries []*raftpb.Entry) {
	c := &n.commitNote
	for _, e := range entries {
		if len(e.Data) > 0 && e.GetIndex() > c.entry.index {
			c.entry = entryID{e.GetIndex(), e.GetTerm()}
		}
	}
	// A copy of the directory must not get a note that is newer than its Raft log.
	if c.entry != c.written && !c.lost && !n.log.copyWatcher.Active() {
		n.writeCommitNote()
	}
}
