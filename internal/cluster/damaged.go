package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file is for a server with --peers whose data is damaged, or was rolled back. Such a server may join anew only if the
// leader has all its writes, so it must find out what its newest write is. See "Damaged data" in server/selfmanage/DESIGN.md.

// ListFiles returns a text that changes with the database or the Raft log. A file that cannot be listed counts as missing.
func ListFiles(o datadir.Dirs) string {
	dir, _ := o.FindRaftDir()
	segments, _ := os.ReadDir(dir)
	paths := []string{datadir.Database.In(o.DataDir)}
	for _, segment := range segments {
		paths = append(paths, filepath.Join(dir, segment.Name()))
	}
	var list strings.Builder
	for _, path := range paths {
		if info, err := os.Stat(path); err == nil {
			fmt.Fprintln(&list, path, info.Size(), info.ModTime().UnixNano())
		}
	}
	return list.String()
}

// ExamineDamaged reads the files as keelson repair does. It changes nothing, and keeps no lock.
func ExamineDamaged(ctx context.Context, o datadir.Dirs) (_ *selfmanage.Remains, err error) {
	contents, err := o.Inspect()
	if err != nil {
		return nil, err
	}
	db, err := sqlite.Salvage(ctx, datadir.Database.In(o.DataDir))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	log, err := raft.Salvage(contents.RaftPath, db)
	if err != nil {
		return nil, err
	}
	notes := new(peerspb.Notes)
	_ = readNote(datadir.Notes.In(o.DataDir), notes) // without notes, only a history without forks covers the data
	end := log.Newest                                // a copy, so that the batches can be freed
	r := &selfmanage.Remains{
		Cluster: cmp.Or(clusterOf(db), log.Cluster), Forks: notes.Forks, End: &peerspb.End{Position: end.Position, Batch: end.Batch[:]},
	}
	if r.Point = salvagedLineage(db, log).Point(); len(db.Missing) > 0 || db.Unlisted > 0 {
		r.Point.Tally = lineage.Tally{} // a lost barrier makes an expiry look like a write, so only the generation is certain
	}
	if log.Member != 0 {
		r.Origin = new(log.Origin)
	}
	// In each of these cases the newest batch may be in the leader's log, although the files have other writes that the leader lacks.
	switch {
	case contents.Has(datadir.Superseded):
		r.Doubt = errors.New("this server may have writes that the cluster lacks")
	case notes.Forking != nil || contents.Has(datadir.Forcing):
		r.Doubt = errors.New("this server was about to become a cluster of its own")
	case log.Member != 0 && log.Cluster != r.Cluster:
		r.Doubt = errors.New("the database and the Raft log belong to different clusters: check --data-dir and --wal-dir")
	case hasDiverged(log):
		r.Doubt = errors.New("the Raft log has diverged from the database, which may have writes that the cluster lacks. " +
			"Were the other members rolled back, or are these files from different copies?")
	}
	return r, nil
}

// salvagedLineage returns the lineage at the newest committed batch, or nil.
func salvagedLineage(db *damage.SalvagedDatabase, log *damage.SalvagedRaftLog) *lineage.Lineage {
	var r mvcc.LineageReader
	for _, row := range db.Rows {
		_ = r.Add(&drivers.Entry{Position: row.Position, Kind: row.Kind, Meta: row.Meta}) // it counts as lost
	}
	for _, b := range slices.Concat(log.Batches, log.Later) {
		for i, e := range b.Batch.Entries {
			if e.Position = b.After + int64(i) + 1; e.Position > db.Last.Position && e.Position <= log.Newest.Position {
				_ = r.Add(&e)
			}
		}
	}
	return r.Lineage(log.Newest)
}

// hasDiverged reports whether the Raft log has batches that do not continue this member's data, although no entry is missing.
// They may have come from the leader. That the leader has the newest batch then proves nothing.
func hasDiverged(log *damage.SalvagedRaftLog) bool {
	complete := log.Exists && (log.Fault == nil || log.Certain)
	return log.Foreign || complete && log.Newest.Position > log.End.Position
}

// clusterOf returns the cluster ID in the newest readable row of a member, or 0.
func clusterOf(db *damage.SalvagedDatabase) (id uint64) {
	for _, row := range db.Rows {
		if row.Kind != mvcc.KindMember && row.Kind != mvcc.KindJoined {
			continue
		}
		if r, err := mvcc.Decode(&drivers.Entry{Position: row.Position, Kind: row.Kind, Meta: row.Meta}); err == nil && r.Member != nil {
			id = cmp.Or(r.Member.ClusterID, id)
		}
	}
	return id
}

// lacksEnd tells a damaged server whether this leader lacks that server's newest batch. It returns nil if it cannot tell. The server gives
// up its data after a "no", so a leader that a majority does not confirm must not answer.
func (m *manager) lacksEnd(ctx context.Context, end *peerspb.End) *bool {
	// A fork is among the forks of a state only once it is complete.
	if len(end.Batch) != len(drivers.BatchID{}) || m.notes.Load().Forking != nil {
		return nil
	}
	lacks, err := loss.Lacks(ctx, m.log, drivers.End{Position: end.Position, Batch: drivers.BatchID(end.Batch)})
	if err == nil {
		_, err = m.store.Linearizable(ctx) // the caller compares the lineages too
	}
	if err != nil {
		return nil
	}
	return &lacks
}
