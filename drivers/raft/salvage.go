package raft

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
)

// Salvage reads what remains of the Raft log in dir, and relates it to what remains of the database. It changes nothing. It is meant
// for keelson repair.
//
// A Raft log also holds commands that were skipped or never committed. So Salvage returns a batch only if it continues the database as
// a replay would, or if its ID is vouched for: by a row, by a marker, or by a command that follows the batch.
func Salvage(dir string, db *damage.SalvagedDatabase) (*damage.SalvagedRaftLog, error) {
	out := &damage.SalvagedRaftLog{End: db.Last}
	found := new(wal.Salvaged)
	var err error
	if out.Exists, err = HasRaftLog(dir); err == nil && out.Exists {
		o := wal.Options{Dir: dir, SegmentBytes: segmentBytes, ReadOnly: true, Logger: slog.New(slog.DiscardHandler)}
		var w *wal.WAL
		if w, out.Fault = wal.Read(o); out.Fault == nil {
			_ = w.Close() // nothing was written
		}
		found, err = wal.Salvage(o)
	}
	s := &salvaging{out: out, found: found, vouched: map[drivers.End]bool{}, chains: map[drivers.End]uint64{{}: 0}}
	if err == nil {
		err = s.read(db)
	}
	if err != nil {
		return nil, fmt.Errorf("read the Raft log in %s: %w", dir, err)
	}
	out.Cluster, out.Member, out.Origin = found.Identity.Cluster, found.Identity.Member, found.Identity.Origin
	out.Stopped = found.Stopped
	out.Reserved = out.Exists && !out.Shared && hasReservedFile(dir)
	saved := out.End.End // replay moves out.End on
	s.committed = s.commitIndex(notedCommit(dir))
	s.replay(db)
	out.Newest = s.newestCommitted(saved)
	return out, nil
}

// commitIndex returns the index up to which the entries are known to be committed. A command that follows a batch does not prove that,
// because both may have been in flight. The commit index and the commit note do, and an only voter commits all that it writes.
func (s *salvaging) commitIndex(noted entryID) uint64 {
	if !s.out.Shared {
		return math.MaxUint64
	}
	committed, conf := max(s.found.Commit, s.marker.GetIndex()), s.marker.GetConfState()
	// The commit index on disk lags, because it is only written with the next entry. The note is newer. But it proves only entries of its
	// own term: one of an earlier term may have been overwritten by frames that are lost.
	for _, e := range s.found.Entries {
		if e.GetTerm() == noted.term && e.GetIndex() <= noted.index {
			committed = max(committed, e.GetIndex())
		}
	}
	// Follow the configuration through the committed entries. While this member is the only voter, the next entry is committed too.
	for _, e := range s.found.Entries {
		if e.GetIndex() == committed+1 && onlyVoter(conf, s.found.Identity.Member) {
			committed++
		}
		committedAfterMarker := s.marker.GetIndex() < e.GetIndex() && e.GetIndex() <= committed
		if cc, _ := confChangeOf(e); cc != nil && committedAfterMarker {
			conf = changed(conf, cc)
		}
	}
	return committed
}

// newestCommitted returns the highest end that is known to be committed. The database was saved up to the given one.
func (s *salvaging) newestCommitted(saved drivers.End) drivers.End {
	inFlight := map[drivers.End]bool{}
	for i, c := range s.commands {
		if c.batch != nil && s.found.Entries[i].GetIndex() > s.committed {
			inFlight[c.end()] = true
		}
	}
	newest := saved
	for _, end := range slices.AppendSeq([]drivers.End{s.out.End.End}, maps.Keys(s.vouched)) {
		if end.Position > newest.Position && !inFlight[end] {
			newest = end
		}
	}
	return newest
}

// salvaging is the state of one call of Salvage.
type salvaging struct {
	out      *damage.SalvagedRaftLog
	found    *wal.Salvaged
	commands []command // one for each entry; the batch is nil if the entry is no command
	// vouched has the ends that the log is known to have had: a row or a marker names each, or a command follows it.
	vouched map[drivers.End]bool
	chains  map[drivers.End]uint64 // the hash of the log at each end where it is known
	// marker is the newest one, or nil. committed is the result of commitIndex.
	marker    *raftpb.SnapshotMetadata
	committed uint64
}

// read decodes the markers and entries. It moves out.End to the newest marker if that is further: the database was saved up to there.
func (s *salvaging) read(db *damage.SalvagedDatabase) error {
	vouch := func(end drivers.End) {
		s.vouched[end] = true
		// The database has another batch at this position, so the two belong to different histories.
		if stored, ok := db.Ends[end.Position]; ok && stored.End != end {
			s.out.Foreign = true
		}
	}
	var newest *raftpb.SnapshotMetadata
	for _, snap := range s.found.Snapshots {
		end, hash, err := decodeMarkerData(snap.GetData())
		if err != nil {
			return err
		}
		vouch(end)
		newest, s.chains[end] = snap.GetMetadata(), hash
		if end.Position >= s.out.End.Position {
			s.out.End = damage.MarkedEnd{End: end, Mark: encodeMark(entryID{newest.GetIndex(), newest.GetTerm()}, hash)}
		}
	}
	for _, end := range db.Ends {
		s.vouched[end.End] = true
		if entry, hash := decodeMark(end.Mark); entry.index > 0 {
			s.chains[end.End] = hash
		}
	}
	conf := newest.GetConfState()
	s.commands = make([]command, len(s.found.Entries))
	for i, e := range s.found.Entries {
		cc, err := confChangeOf(e)
		afterMarker := conf != nil && e.GetIndex() > newest.GetIndex() // the marker's configuration includes the earlier changes
		isCommand := cc == nil && err == nil && len(e.Data) > 0
		switch {
		case cc != nil && afterMarker:
			conf = changed(conf, cc)
		case isCommand:
			s.commands[i], err = decodeCommand(e.Data)
			vouch(s.commands[i].after)
		}
		// An entry that cannot be decoded is left out. But an entry of a newer version is intact, and a repair must not drop it.
		if errors.Is(err, drivers.ErrNewer) {
			return err
		}
	}
	s.marker = newest
	alone := onlyVoter(conf, s.found.Identity.Member) && len(conf.GetLearners()) == 0
	s.out.Shared = conf != nil && !alone
	return nil
}

// replay sorts the commands into those up to out.End, those that continue it, and those after a gap.
func (s *salvaging) replay(db *damage.SalvagedDatabase) {
	out := s.out
	last, _ := decodeMark(out.End.Mark)
	gap := false         // an entry is missing since the batch at out.End
	reached := uint64(0) // the highest index that the Raft log is known to have had
	if n := len(s.found.Snapshots); n > 0 {
		reached = s.found.Snapshots[n-1].GetMetadata().GetIndex()
	}
	for i, e := range s.found.Entries {
		id, c := entryID{e.GetIndex(), e.GetTerm()}, s.commands[i]
		reached = max(reached, id.index)
		if id.index > last.index {
			gap = gap || id.index > last.index+1
			last = id
		}
		if c.batch == nil {
			continue
		}
		b := damage.SalvagedBatch{After: c.after.Position, Batch: c.batch}
		end := c.end()
		if before, ok := s.chains[c.after]; ok {
			s.chains[end] = chain(before, e.Data)
		}
		if hash, ok := s.chains[end]; ok || c.after == out.End.End {
			b.Mark = encodeMark(id, hash)
		}
		continuesLog := c.after == out.End.End
		// A missing entry may have had another batch for the same position. This command was then skipped, and its client was told so.
		replayWouldApply := !gap && id.index <= s.committed
		beyondEnd := b.After >= out.End.Position
		beforeEnd := end.Position <= out.End.Position
		ascends := len(out.Batches) == 0 || out.Batches[len(out.Batches)-1].After < b.After
		switch {
		case continuesLog && (s.vouched[end] || replayWouldApply):
			// The server stopped before it saved this batch, or damage has cut off the end of the database.
			out.Batches = append(out.Batches, b)
			out.End = damage.MarkedEnd{End: end, Mark: b.Mark}
			gap = false
		case beyondEnd && !out.Shared:
			// Damage has destroyed the entries before this one. A single server has committed the batch all the same.
			out.Later = append(out.Later, b)
		case beforeEnd && s.vouched[end] && ascends:
			// The database has had this batch. The repair needs it if those rows are damaged.
			out.Batches = append(out.Batches, b)
		}
	}
	inDB, _ := decodeMark(db.Last.Mark)
	stop := int64(s.found.Progress)
	olderThanDatabase := reached < inDB.index
	endsBeforeStop := out.End.Position < stop // the database had more at the last clean stop
	out.Behind = olderThanDatabase || endsBeforeStop

	// No acknowledged write is missing if every entry was found. A clean stop at this very position proves the same.
	hasAllEntries := s.found.Whole && !gap && !out.Behind && reached >= s.found.Commit
	stoppedAtEnd := stop > 0 && stop == out.End.Position
	out.Certain = len(out.Later) == 0 && (hasAllEntries || stoppedAtEnd)

	_, hash := decodeMark(out.End.Mark)
	out.Next = encodeMark(entryID{max(last.index, inDB.index) + 1, max(last.term, inDB.term, 1)}, hash)
}
