package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/datastore/loss"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/internal/storage/datadir"
	"github.com/keelson-io/keelson/internal/storage/salvage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has a server with --peers whose data are damaged, or were rolled back. It waits as a Newcomer, by the rules D1 to D5 in
// internal/rules/selfmanage/DESIGN.md.

// damages are the errors that a restart on the same files would meet again.
var damages = []error{
	drivers.ErrCorrupt, drivers.ErrForeign, drivers.ErrDiverged, errOutvoted,
	errNoRaft, errLostRaft, errOtherRaft, // the Raft log is missing
	errBootstrapped, errRemovedFounder, errAdded, // the Raft log is as a restore left it, but the cluster has gone on
}

// RestartIfDamaged takes the error that has ended a member, or its start. It returns a Restart if the server should try to join anew (D1).
// Otherwise it returns that error.
func RestartIfDamaged(o Flags, ended error) error {
	if peers, _ := selfmanage.ParsePeers(o.Peers); len(peers) < 2 || o.ForceNewCluster {
		return ended
	}
	for _, damage := range damages {
		if errors.Is(ended, damage) {
			return &Restart{damaged: true, why: ended.Error()}
		}
	}
	return ended
}

// Damaged reports whether the server must go on with NewDamaged. It accepts a nil Restart.
func (r *Restart) Damaged() bool { return r != nil && r.damaged }

// NewDamaged is NewNewcomer for a server whose data are damaged.
func NewDamaged(ctx context.Context, o Options) (*Newcomer, error) {
	files := listFiles(o.Flags.Dirs)
	remains, err := readRemains(ctx, o.Flags.Dirs)
	if err != nil {
		return nil, fmt.Errorf("examine the damaged data: %w", err)
	}
	if o.Rejoined && remains.Doubt == nil {
		remains.Doubt = errors.New("the damage has come back since this server joined anew: examine its disk")
	}
	o.Logger.Warn("do not empty the data directory: with --peers this server joins anew by itself, once a leader is known to have its writes")
	datadir.VoidOrders(o.Flags.DataDir)
	n := &Newcomer{o: o, phase: peerspb.State_DAMAGED, remains: remains, files: files}
	return n, n.open(ctx)
}

// listFiles returns a text that changes with the database or the Raft log. A file that cannot be listed counts as missing.
func listFiles(o datadir.Dirs) string {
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

// readRemains reads the files as keelson repair does. It changes nothing, and keeps no lock.
func readRemains(ctx context.Context, o datadir.Dirs) (_ *selfmanage.Remains, err error) {
	dir, err := o.FindRaftDir()
	if err != nil {
		return nil, err
	}
	db, err := sqlite.Salvage(ctx, datadir.Database.In(o.DataDir))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	log, err := raft.Salvage(dir, db)
	if err != nil {
		return nil, err
	}
	notes := new(peerspb.Notes)
	_ = readNote(datadir.Notes.In(o.DataDir), notes) // without notes, only a history without forks covers the data
	end := log.Newest                                // a copy, so that the batches can be freed
	r := &selfmanage.Remains{
		Cluster: cmp.Or(clusterOf(db), log.Cluster), Forks: notes.Forks, End: &peerspb.End{Position: end.Position, Batch: end.Batch[:]},
	}
	if log.Member != 0 {
		r.Origin = new(log.Origin)
	}
	superseded, err := datadir.Exists(datadir.Superseded.In(o.DataDir))
	switch {
	case superseded:
		r.Doubt = errors.New("this server may have writes that the cluster lacks")
	case notes.Forking != nil || raft.IsForcing(dir):
		r.Doubt = errors.New("this server was about to become a cluster of its own")
	case log.Member != 0 && log.Cluster != r.Cluster:
		r.Doubt = errors.New("the database and the Raft log are of different histories: check --data-dir and --wal-dir")
	case hasDiverged(log):
		r.Doubt = errors.New("the Raft log goes on with another history than the database, which may have writes that the cluster lacks. " +
			"Were the other members rolled back, or are these files from different copies?")
	}
	return r, err
}

// hasDiverged reports whether the Raft log has batches that do not continue this member's data, although no entry is missing.
// They may have come from the leader. That the leader has the newest batch then proves nothing.
func hasDiverged(log *salvage.RaftLog) bool {
	complete := log.Exists && (log.Fault == nil || log.Certain)
	return log.Foreign || complete && log.Newest != log.End.End
}

// clusterOf returns the cluster ID in the newest readable row of a member, or 0.
func clusterOf(db *salvage.Database) (id uint64) {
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

// attemptDamaged is Newcomer.attempt for a damaged server, which never founds.
func (n *Newcomer) attemptDamaged(ctx context.Context) (*peerspb.Admission, error) {
	survey := surveyor{n.o.Dialing, &peerspb.HelloRequest{End: n.remains.End}}.ask(ctx, n.o.Peers, n.state())
	led, obstacle := survey.Led()
	if led == nil && obstacle == nil {
		obstacle = errors.New("no peer has a leader, so they may be the only copy of some writes")
	}
	if n.takeOrder(obstacle) {
		n.remains = nil
	} else if obstacle == nil {
		obstacle = n.checkCovered(survey.Leader(led))
	}
	if obstacle == nil {
		n.o.Conditions.Clear(condition.DamagedMember)
		return n.join(ctx, led)
	}
	why := condition.Condition{
		Name: condition.DamagedMember, Text: "this member cannot run on its data, and keeps them: " + obstacle.Error(),
		Remedy: "To see what can be saved, run keelson repair on this server. Restart it after a repair. " +
			"To give the data up and join a cluster that has a leader, run keelson member accept " + dataDirFlag(n.o.Flags.DataDir) + " on this server",
	}
	n.o.Conditions.Set(why)
	return nil, why
}

// checkCovered implements the rules D2 and D3.
func (n *Newcomer) checkCovered(leader *peerspb.State) error {
	if listFiles(n.o.Flags.Dirs) != n.files {
		return errors.New("the files have changed since this server read them: restart it")
	}
	err := n.remains.CoveredBy(leader)
	if n.remains.Doubt != nil || !errors.Is(err, selfmanage.ErrAhead) {
		return err
	}
	n.remains.Doubt = err
	note := &peerspb.Supersession{Version: notesVersion, Why: leader.Name + " has led another history", Revision: leader.Revision}
	return errors.Join(err, writeNote(datadir.Superseded.In(n.o.Flags.DataDir), note))
}

// takeOrder answers an order of the operator, and reports whether the data are given up. refusal is nil if a peer has a leader.
func (n *Newcomer) takeOrder(refusal error) bool {
	order, preview := datadir.TakeOrder(n.o.Flags.DataDir).Previewed()
	switch {
	case order == datadir.NoOrder:
		return false
	case order != datadir.Accept:
		refusal = errors.New("this server's data are damaged, so it cannot recover: see keelson repair, and the logs of the other servers")
	case refusal != nil:
		refusal = fmt.Errorf("this server keeps its data: %w", refusal)
	}
	if preview {
		answerPreview(n.o, "this server's data are damaged, and may have writes that the cluster lacks", refusal)
		return false
	}
	if refusal == nil {
		n.o.Logger.Warn("the operator has accepted the loss of the damaged data")
		refusal = n.o.Flags.NoteRemoval()
	}
	if err := datadir.AnswerOrder(n.o.Flags.DataDir, refusal); err != nil {
		n.o.Logger.Error("the order cannot be answered", "error", err)
	}
	return refusal == nil
}

// lacksEnd is the leader's side of rule D2. It returns nil if it cannot tell.
func (m *manager) lacksEnd(ctx context.Context, end *peerspb.End) *bool {
	// A fork is among the forks of a state only once it is complete.
	if len(end.Batch) != len(drivers.BatchID{}) || m.notes.Load().Forking != nil {
		return nil
	}
	lacks, err := loss.Lacks(ctx, m.log, drivers.End{Position: end.Position, Batch: drivers.BatchID(end.Batch)})
	if err != nil {
		return nil
	}
	return &lacks
}
