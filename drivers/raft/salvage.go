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
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/internal/damage/salvage"
)

// Salvage reads what remains of the Raft log in dir, and relates it to what remains of the database. It changes nothing. It is meant
// for keelson repair.
//
// A Raft log also holds commands that were skipped or never committed. So Salvage returns a batch only if it continues the database as
// a replay would, or if its ID is vouched for: by a row, by a marker, or by a command that follows the batch.
func Salvage(dir string, db *salvage.Database) (*salvage.RaftLog, error) {
	out := &salvage.RaftLog{End: db.Last}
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
	saved := out.End.End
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
	for _, e := range s.found.Entries {
		if e.GetTerm() == noted.term && e.GetIndex() <= noted.index {
			committed = max(committed, e.GetIndex())
		}
	}
	for _, e := range s.found.Entries {
		if e.GetIndex() == committed+1 && onlyVoter(conf, s.found.Identity.Member) {
			committed++
		}
		if cc, _ := confChangeOf(e); cc != nil && e.GetIndex() > s.marker.GetIndex() && e.GetIndex() <= committed {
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

type salvaging struct {
	out      *salvage.RaftLog
	found    *wal.Salvaged
	commands []command // one for each entry; the batch is nil if the entry is no command
	vouched  map[drivers.End]bool
	chains   map[drivers.End]uint64 // the hash of the log at each end where it is known
	// marker is the newest one, or nil. committed is the result of commitIndex.
	marker    *raftpb.SnapshotMetadata
	committed uint64
}

// read decodes the markers and entries. It moves out.End to the newest marker if that is further: the database was saved up to there.
func (s *salvaging) read(db *salvage.Database) error {
	vouch := func(end drivers.End) {
		s.vouched[end] = true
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
			s.out.End = salvage.End{End: end, Mark: encodeMark(entryID{newest.GetIndex(), newest.GetTerm()}, hash)}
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
		switch {
		case cc != nil && conf != nil && e.GetIndex() > newest.GetIndex():
			conf = changed(conf, cc)
		case cc == nil && err == nil && len(e.Data) > 0:
			s.commands[i], err = decodeCommand(e.Data)
			vouch(s.commands[i].after)
		}
		if errors.Is(err, drivers.ErrNewer) {
			return err
		}
	}
	s.marker = newest
	s.out.Shared = conf != nil && (!onlyVoter(conf, s.found.Identity.Member) || len(conf.GetLearners()) > 0)
	return nil
}

// replay sorts the commands into those up to out.End, those that continue it, and those after a gap.
func (s *salvaging) replay(db *salvage.Database) {
	out := s.out
	last, _ := decodeMark(out.End.Mark)
	reached, gap := uint64(0), false // reached is the highest index that the Raft log is known to have had
	if n := len(s.found.Snapshots); n > 0 {
		reached = s.found.Snapshots[n-1].GetMetadata().GetIndex()
	}
	for i, e := range s.found.Entries {
		id, c := entryID{e.GetIndex(), e.GetTerm()}, s.commands[i]
		reached = max(reached, id.index)
		if id.index > last.index {
			gap, last = gap || id.index > last.index+1, id
		}
		if c.batch == nil {
			continue
		}
		b := salvage.Batch{After: c.after.Position, Batch: c.batch}
		end := c.end()
		if before, ok := s.chains[c.after]; ok {
			s.chains[end] = chain(before, e.Data)
		}
		if hash, ok := s.chains[end]; ok || c.after == out.End.End {
			b.Mark = encodeMark(id, hash)
		}
		switch n := len(out.Batches); {
		case c.after == out.End.End && (s.vouched[end] || !gap && id.index <= s.committed):
			out.Batches, out.End, gap = append(out.Batches, b), salvage.End{End: end, Mark: b.Mark}, false
		case b.After >= out.End.Position && !out.Shared:
			out.Later = append(out.Later, b)
		case end.Position <= out.End.Position && s.vouched[end] && (n == 0 || out.Batches[n-1].After < b.After):
			out.Batches = append(out.Batches, b)
		}
	}
	inDB, _ := decodeMark(db.Last.Mark)
	stop := int64(s.found.Progress)
	out.Behind = reached < inDB.index || stop > out.End.Position
	whole := s.found.Whole && !gap && !out.Behind && reached >= s.found.Commit
	out.Certain = len(out.Later) == 0 && (whole || stop > 0 && stop == out.End.Position)
	_, hash := decodeMark(out.End.Mark)
	out.Next = encodeMark(entryID{max(last.index, inDB.index) + 1, max(last.term, inDB.term, 1)}, hash)
}
