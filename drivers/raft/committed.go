package raft

import (
	"cmp"
	"encoding/binary"
	"hash/crc32"
	"os"
	"slices"
	"syscall"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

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
