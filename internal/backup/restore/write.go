package restore

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file writes the new store. datastore.Draft has the steps that make this safe against a crash.

// ErrOvertaken means that a server created an empty log while the restore was running.
var ErrOvertaken = errors.New("a server began an empty store during the restore: stop all servers, drop the schema, and restore again")

// write is one attempt of a restore.
func (s Target) write(ctx context.Context, r *restoration) error {
	switch {
	case s.Flags.Datastore == "":
		return s.writeDirs(ctx, r)
	case s.Flags.InMemory():
		return datastore.ErrInMemory
	}
	err := s.Schema().Create(ctx, func(d *datastore.Draft) error { return r.fill(ctx, d) })
	switch {
	case !errors.Is(err, datastore.ErrExists):
		return err
	case r.opened: // the schema was still empty when the draft began
		return fmt.Errorf("%w: %w", err, ErrOvertaken)
	}
	return fmt.Errorf("%w: rename the old schema, or give another --datastore-name", err)
}

// writeDirs locks a member's directories, writes the store into their work directories, and moves it into place.
func (s Target) writeDirs(ctx context.Context, r *restoration) error {
	m, err := s.newMember(ctx, r)
	if err != nil {
		return err
	}
	dirs, err := s.lock()
	if err != nil {
		return err
	}
	defer dirs.release()

	m.dirs = dirs.work()
	err = r.writeMember(ctx, m, s.Logger)
	if err == nil {
		err = r.writeNotes(m.dirs.DataDir)
	}
	if err == nil && s.old != nil {
		err = s.setAside()
	}
	if err == nil {
		err = dirs.place()
	}
	return dirs.finish(err)
}

// member describes the files of a new member.
type member struct {
	dirs     datadir.Dirs // the work directories
	id       uint64
	founders *mvcc.Bootstrap
	// term is a Raft term that clients may have seen under the cluster ID of the founders, or 0. The member begins above it.
	term uint64
	// hasRaftLog is false if the server creates the Raft log at its first start.
	hasRaftLog bool
}

// newMember chooses the identity of the restored member.
func (s Target) newMember(ctx context.Context, r *restoration) (m member, err error) {
	if err := s.Flags.VerifyBootstrap(ctx, s.Flags.Machine); err != nil {
		return m, err
	}
	if m.founders, m.id, err = founding(s.Flags); err != nil {
		return m, err
	}
	several := len(m.founders.Members) > 1
	if several || !s.Flags.HasDefaultClusterID() {
		m.term = r.Term
	} else {
		// Backups are told apart by cluster ID. With default flags, the restored server would have the same ID as the original server.
		m.founders.ClusterID = rand.Uint64()
	}
	usesWALDir := s.Flags.WALDir != "" && !r.AsIs // a single server that creates its Raft log later would ignore --wal-dir
	m.hasRaftLog = several || usesWALDir || m.term > 0
	return m, nil
}

// writeMember writes and verifies a member's database, and adds its Raft log.
func (r *restoration) writeMember(ctx context.Context, m member, logger *slog.Logger) error {
	r.members = m.founders
	return datastore.CreateIn(m.dirs.DataDir, logger, func(d *datastore.Draft) error {
		if err := r.fill(ctx, d); err != nil || !m.hasRaftLog {
			return err
		}
		dir := m.dirs.RaftDir()
		if err := disk.MkdirAllSynced(filepath.Dir(dir)); err != nil {
			return err
		}
		var voters []uint64
		for _, v := range m.founders.Members {
			voters = append(voters, v.ID)
		}
		id := raft.Identity{Cluster: m.founders.ClusterID, Member: m.id}
		return raft.Bootstrap(raft.Options{Dir: dir, Logger: logger, FirstTerm: m.term}, id, voters, d.End())
	})
}

// writeNotes writes the files that tell the first start what is left to do. They lie in the draft, so no crash leaves a store without them.
func (r *restoration) writeNotes(dataDir string) (err error) {
	if r.pending.Lineage != nil {
		err = datadir.WriteFile(datadir.Lineage.In(dataDir), r.pending.Encode())
	}
	if err == nil && r.RaiseAtStart {
		err = datadir.NoteUnraised(dataDir, r.result.Revision)
	}
	if err == nil && r.Alone {
		err = datadir.WriteFile(datadir.Alone.In(dataDir), []byte("This member was restored with --alone, and serves without its peers.\n"))
	}
	return err
}

// fill copies the requested moment into a draft, and verifies it.
func (r *restoration) fill(ctx context.Context, d *datastore.Draft) error {
	state, err := r.open(ctx)
	if err != nil {
		return err
	}
	defer state.Close()

	d.Machine = r.machine
	r.pending = lineage.Pending{}
	if state.File != nil {
		err = r.copyFile(ctx, state, d)
	} else {
		err = r.copyLive(ctx, state, d)
	}
	r.pending.Batch = d.End().Batch
	if err == nil && r.Confirm != nil {
		err = r.Confirm()
	}
	return err
}

// progress reports that a step has done so many rows.
func (r *restoration) progress(step string, done, total int64) {
	if r.Progress != nil {
		r.Progress(step, min(done, total), total)
	}
}

// origin is the state that a restore copies.
type origin struct {
	state    *source.State
	revision int64
	lineage  *lineage.Lineage // nil if the state has none
}

// addLineage records how the new store descends from the state. A state without a lineage begins one.
//
// The lineage names the writes that the restore gives up, and those depend on what each member has seen of the backup. So several members
// keep it out of their logs, which must be equal. They leave it in a file for the first leader instead.
func (r *restoration) addLineage(w *datastore.Writer, to *mvcc.Restorer, from origin) error {
	l := from.lineage
	if l == nil {
		id := w.Sum()
		l = lineage.Adopt(max(binary.BigEndian.Uint64(id[:]), 1), from.revision)
	}
	revision := cmp.Or(r.Revision, from.revision)
	l = l.Restore(revision)
	if r.Revision != 0 {
		l = l.Waive(r.givenUp(from.state, l)...)
	}
	if r.members != nil && len(r.members.Members) > 1 {
		r.pending.Lineage = l
		return nil
	}
	return to.Descend(l, revision)
}

// addMembers adds the entries for the initial members of the new cluster. As in etcd, the old cluster's members are left out.
func (r *restoration) addMembers(w *datastore.Writer) error {
	if r.members == nil {
		return nil
	}
	b, results := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{}, []any{r.members})
	if results[0].Err != nil {
		return fmt.Errorf("members: %w", results[0].Err)
	}
	for _, e := range b.Entries() {
		if err := w.Add(e); err != nil {
			return err
		}
	}
	return nil
}

// compareMetadata compares the index of the new log with all that the log must have beside its keys.
func (r *restoration) compareMetadata(ix *mvcc.Index, want *mvcc.Metadata) error {
	got := ix.Metadata()
	lacksLease := func(l mvcc.Lease) bool {
		found := ix.Lease(l.ID)
		return found == nil || found.TTL != l.TTL || found.Remaining != l.Remaining
	}
	for _, what := range []struct {
		name string
		same bool
	}{
		{"leases", len(got.Leases) == len(want.Leases) && !slices.ContainsFunc(want.Leases, lacksLease)},
		{"alarms", slices.EqualFunc(got.Alarms, want.Alarms, func(a, b mvcc.Alarm) bool { return a.Member == b.Member && a.Type == b.Type })},
		{"quotas", slices.Equal(got.Quotas, want.Quotas)},
		{"users", slices.EqualFunc(got.Users, want.Users, func(a, b *authpb.User) bool { return proto.Equal(a, b) })},
		{"roles", slices.EqualFunc(got.Roles, want.Roles, func(a, b *authpb.Role) bool { return proto.Equal(a, b) })},
		{"authentication", got.AuthRev == want.AuthRev && got.AuthEnabled == want.AuthEnabled},
		{"members", sameMembers(ix, r.members)},
	} {
		if !what.same {
			return datastore.Differs("%s", what.name)
		}
	}
	return nil
}

func sameMembers(ix *mvcc.Index, founders *mvcc.Bootstrap) bool {
	var want []*pb.Member
	if founders != nil {
		want = founders.Members
	}
	for i, m := range want {
		if got := ix.MemberByID(m.ID); got == nil || !proto.Equal(got.Member, m) || got.Founder() != (i == 0) || got.ClusterID != founders.ClusterID {
			return false
		}
	}
	return len(ix.Members()) == len(want)
}

// AloneAdvice says how to restore on a peer that CheckFirstPeer refuses.
const AloneAdvice = selfmanage.RestoreAlone

// CheckFirstPeer returns an error if the options have --peers, but are not those of the first peer. New data make a cluster of one
// member, so data on two peers would make two clusters.
func CheckFirstPeer(opts *config.Options) error {
	if opts.Peers == "" {
		return nil
	}
	peers, err := selfmanage.ParsePeers(opts.Peers)
	switch {
	case err != nil:
		return fmt.Errorf("--peers: %w", err)
	case peers[0].Name != opts.Name:
		return fmt.Errorf("with --peers only the first peer gets the data, and --name is %s: do this for %s alone, with --name=%[2]s. "+
			"Start the other servers with empty data directories, and they join", opts.Name, peers[0].Name)
	}
	return nil
}

// founding is like datastore.Founding. With --peers the IDs are random, so that no member of an earlier cluster knows them.
func founding(opts *config.Options) (founders *mvcc.Bootstrap, self uint64, err error) {
	if err := CheckFirstPeer(opts); err != nil {
		return nil, 0, err
	}
	if founders, self, err = datastore.Founding(&opts.Founding); err == nil && opts.Peers != "" {
		self = max(rand.Uint64(), 1)
		founders.ClusterID, founders.Members[0].ID = max(rand.Uint64(), 1), self
	}
	return founders, self, err
}

// PendingLineage returns the lineage that a restore has left in a data directory, or the zero value.
// Only a member that was restored separately from the others has one: see restoration.addLineage.
func PendingLineage(dataDir string, logger *slog.Logger) (lineage.Pending, error) {
	path := datadir.Lineage.In(dataDir)
	data, err := os.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return lineage.Pending{}, nil
	case err != nil:
		return lineage.Pending{}, fmt.Errorf("read the lineage of the restore: %w", err)
	}
	p := lineage.DecodePending(data)
	if p.Lineage == nil {
		logger.Warn("the lineage of the restore is damaged. If this member is the first leader, older backups are compared by revision", "file", path)
	}
	return p, nil
}
