package raft

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A leader sends a batch before the previous one is committed. The next leader may drop both, and has lost no write then.
func TestSalvageTakesNoBatchInFlightForCommitted(t *testing.T) {
	endAt := func(position int64) drivers.End {
		return drivers.End{Position: position, Batch: drivers.BatchID{byte(position)}}
	}
	three, two := &raftpb.ConfState{Voters: []uint64{1, 2, 3}}, &raftpb.ConfState{Voters: []uint64{1, 2}}
	alone, single := &raftpb.ConfState{Voters: []uint64{1}, Learners: []uint64{2}}, &raftpb.ConfState{Voters: []uint64{1}}
	for name, c := range map[string]struct {
		conf                    *raftpb.ConfState
		committed, saved        int64
		noted                   entryID // the batch at position 1 has the index 2
		demotes                 bool    // a last entry makes the second member a learner
		newest, salvageableUpTo int64
	}{
		"all are committed":           {three, 4, 0, entryID{}, false, 4, 4},
		"three are in flight":         {three, 1, 0, entryID{}, false, 1, 3},
		"the database has gone on":    {three, 1, 2, entryID{}, false, 2, 3},
		"the note has gone on":        {three, 1, 0, entryID{4, 1}, false, 3, 3},
		"the note names the last":     {three, 1, 0, entryID{5, 1}, false, 4, 4},
		"the noted entry is lost":     {three, 1, 0, entryID{6, 1}, false, 4, 4},
		"the note is of another term": {three, 1, 0, entryID{4, 2}, false, 1, 3},
		"a demotion is in flight":     {two, 1, 0, entryID{}, true, 1, 3},
		"an only voter has a learner": {alone, 1, 0, entryID{}, false, 4, 4},
		"a single server":             {single, 1, 0, entryID{}, false, 4, 4},
	} {
		t.Run(name, func(t *testing.T) {
			o := Options{Dir: filepath.Join(t.TempDir(), "raft"), Logger: slog.New(slog.DiscardHandler)}.withDefaults()
			assert.OK(t, create(o, Identity{Cluster: 1, Member: 1}, marker(firstEntry, c.conf, drivers.End{}, 0)))
			note := encodeCommitNote(c.noted)
			assert.OK(t, os.WriteFile(datadir.Committed.Beside(o.Dir), note[:], 0o600))
			w, err := wal.Read(o.wal())
			assert.OK(t, err)
			assert.OK(t, w.Repair())
			var entries []*raftpb.Entry
			for position := int64(1); position <= 4; position++ {
				batch := &drivers.Batch{ID: endAt(position).Batch, Entries: []drivers.Entry{{Kind: 1, Meta: []byte("m")}}}
				entries = append(entries, &raftpb.Entry{
					Term: new(firstEntry.term), Index: new(firstEntry.index + uint64(position)), Data: appendCommand(nil, endAt(position-1), batch),
				})
			}
			if c.demotes {
				data, err := proto.Marshal(&raftpb.ConfChange{Type: raftpb.ConfChangeAddLearnerNode.Enum(), NodeId: new(uint64(2))})
				assert.OK(t, err)
				entries = append(entries, &raftpb.Entry{
					Type: raftpb.EntryConfChange.Enum(), Term: new(firstEntry.term), Index: new(firstEntry.index + 5), Data: data,
				})
			}
			hard := &raftpb.HardState{Term: new(firstEntry.term), Commit: new(firstEntry.index + uint64(c.committed))}
			assert.OK(t, w.Save(hard, entries, true))
			assert.OK(t, w.Close())

			last := damage.MarkedEnd{End: endAt(c.saved)}
			log, err := Salvage(o.Dir, &damage.SalvagedDatabase{Last: last, Ends: map[int64]damage.MarkedEnd{c.saved: last}})
			assert.OK(t, err)
			if log.Newest != endAt(c.newest) || log.End.End != endAt(c.salvageableUpTo) {
				t.Errorf("committed up to %d and salvageable up to %d, want %d and %d", log.Newest.Position, log.End.Position, c.newest, c.salvageableUpTo)
			}
		})
	}
}
