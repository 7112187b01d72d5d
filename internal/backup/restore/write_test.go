package restore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/snapshot"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/sqllog/verify"
)

func discard() *slog.Logger { return slog.New(slog.DiscardHandler) }

// serve opens a store on a log.
func serve(t *testing.T, log drivers.Log) *sqllog.Store {
	t.Helper()
	s, err := sqllog.Open(t.Context(), sqllog.Options{Log: log, Logger: discard()})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	return s
}

func do(t *testing.T, s *sqllog.Store, requests ...any) {
	t.Helper()
	for _, r := range requests {
		if _, err := s.Do(t.Context(), r, 0); err != nil {
			t.Fatalf("request %T failed: %v", r, err)
		}
	}
}

// snapshotOf returns an open snapshot of s.
func snapshotOf(t *testing.T, s *sqllog.Store) *etcdfile.File {
	t.Helper()
	f, err := etcdfile.Open(saved(t, s), etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

// saved returns the path of a new snapshot of s.
func saved(t *testing.T, s *sqllog.Store) string {
	t.Helper()
	m := snapshot.New(snapshot.Options{Store: s, Dir: t.TempDir(), Logger: discard(), Raft: func() (term, index uint64) { return 2, 7 }})
	stream, err := m.Open(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer stream.Close()
	path := filepath.Join(t.TempDir(), "db")
	out, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	if n, err := io.Copy(out, stream); err != nil || n != stream.Size() {
		t.Fatalf("%d bytes of %d: %v", n, stream.Size(), err)
	}
	if err := out.Close(); err != nil {
		t.Fatal(err)
	}
	return path
}

func rows(t *testing.T, f *etcdfile.File) (all []string) {
	t.Helper()
	for row, err := range f.Rows() {
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, fmt.Sprintf("%v %v %x", row.Revision, row.Tombstone, row.KeyValue))
	}
	return all
}

// filled returns a store with many kinds of entries. Some were written before a compaction, and some after it.
func filled(t *testing.T) *sqllog.Store {
	t.Helper()
	s := serve(t, memory.NewDatabase().Open())
	do(t, s, &mvcc.Member{ClusterID: 9, Member: &pb.Member{ID: 3, Name: "one", PeerURLs: []string{"http://one:2380"}}}, &pb.LeaseGrantRequest{ID: 77, TTL: 600})
	for i := range 300 {
		do(t, s, &pb.PutRequest{Key: fmt.Append(nil, "k", i%40), Value: fmt.Append(nil, i), Lease: int64(i%2) * 77})
		if i%7 == 0 {
			do(t, s, &pb.DeleteRangeRequest{Key: fmt.Append(nil, "k", i%40), RangeEnd: fmt.Append(nil, "k", i%40, "z")})
		}
	}
	do(t, s, &pb.CompactionRequest{Revision: 200}, &pb.PutRequest{Key: []byte("empty")}, &pb.AuthRoleAddRequest{Name: "reader"},
		&pb.AuthUserAddRequest{Name: "ann", HashedPassword: "aGFzaA=="}, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 3, Alarm: pb.AlarmType_NOSPACE})
	return s
}

// without returns a copy of m in which the fields that a restore drops or replaces are cleared.
func without(m *etcdfile.Meta) etcdfile.Meta {
	c := *m
	c.Members, c.Removed, c.ConfState, c.Index, c.Term = nil, nil, nil, 0, 0
	return c
}

// copying says how a test copies a file.
type copying struct {
	bump    int64
	members *mvcc.Bootstrap
}

func (o copying) of(f *etcdfile.File) *restoration {
	r := &restoration{From: source.FromFile(f, ""), AsIs: true, members: o.members}
	if o.bump > 0 {
		r.Revision = f.Meta().Revision + o.bump
	}
	return r
}

type staysOpen struct{ drivers.Log }

func (staysOpen) Close() error { return nil }

// draftOn returns a draft that is written to one log, and read back from another. The two differ if a test plays a failing disk.
func draftOn(written, read drivers.Log) *datastore.Draft {
	return &datastore.Draft{Open: func(_ context.Context, readOnly bool) (datastore.DraftLog, error) {
		if readOnly {
			return staysOpen{read}, nil
		}
		return staysOpen{written}, nil
	}}
}

// write copies a file into a log.
func write(t *testing.T, log drivers.Log, f *etcdfile.File, o copying) (drivers.End, error) {
	d := draftOn(log, log)
	err := o.of(f).fill(t.Context(), d)
	return d.End(), err
}

// A restored store is valid, produces the same snapshot, and accepts writes.
func TestRoundTrip(t *testing.T) {
	first := snapshotOf(t, filled(t))
	if m := first.Meta(); len(m.Members) != 1 || m.Members[0].Name != "one" || m.Index != 7 || m.Term != 2 || string(m.ConfState) != `{"voters":[3],"auto_leave":false}` {
		t.Errorf("the snapshot has %+v, %s", m, m.ConfState)
	}
	mem := memory.NewDatabase()
	log := mem.Open()
	end, err := write(t, log, first, copying{})
	if err != nil {
		t.Fatal(err)
	}
	if b, err := log.ReadIndex(t.Context()); err != nil || b.End != end {
		t.Errorf("the log ends at %v, %v, want %v", b.End, err, end)
	}
	sum, err := verify.Walk(t.Context(), log, verify.Options{Report: func(f verify.Finding) { t.Error(f) }})
	if err != nil || sum.Keys == 0 || sum.Leases != 1 {
		t.Errorf("verify.Walk = %+v, %v; want some keys and one lease", sum, err)
	}
	s := serve(t, mem.Open())
	second := snapshotOf(t, s)
	if a, b := rows(t, first), rows(t, second); !reflect.DeepEqual(a, b) {
		t.Errorf("%d rows became %d", len(a), len(b))
	}
	if a, b := fmt.Sprintf("%+v", without(first.Meta())), fmt.Sprintf("%+v", without(second.Meta())); a != b {
		t.Errorf("the restore changed the metadata from\n%s\nto\n%s", a, b)
	}
	again := memory.NewDatabase().Open()
	if same, err := write(t, again, first, copying{}); err != nil || same != end {
		t.Errorf("restored once more it ends at %v, %v, want %v", same, err, end)
	}
	do(t, s, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: 3, Alarm: pb.AlarmType_NOSPACE}, &pb.PutRequest{Key: []byte("next")})
	if rev := s.Index().Rev; rev != first.Meta().Revision+1 {
		t.Errorf("the next revision is %d", rev)
	}
}

// Bump raises the revision and compacts at the new revision, without changing keys. A later snapshot keeps that revision.
func TestBump(t *testing.T) {
	first := snapshotOf(t, filled(t))
	rev := first.Meta().Revision
	mem := memory.NewDatabase()
	if _, err := write(t, mem.Open(), first, copying{bump: 1000}); err != nil {
		t.Fatal(err)
	}
	if _, err := verify.Walk(t.Context(), mem.Open(), verify.Options{Report: func(f verify.Finding) { t.Error(f) }}); err != nil {
		t.Error(err)
	}
	s := serve(t, mem.Open())
	ix := s.Index()
	if ix.Rev != rev+1000 || ix.Compact != rev+1000 {
		t.Errorf("the store is at [%d, %d], the snapshot at %d", ix.Compact, ix.Rev, rev)
	}
	second := snapshotOf(t, s)
	if m := second.Meta(); m.Revision != rev+1000 || m.Compact != rev+1000 {
		t.Errorf("its snapshot is at [%d, %d]", m.Compact, m.Revision)
	}
	all := rows(t, second)
	if want := fmt.Sprintf("%d.0 false ", rev+1000); len(all) == 0 || all[len(all)-1] != want {
		t.Errorf("the last row of %d is not %q", len(all), want)
	}
	if ix.Keys() != int64(len(all)-1) {
		t.Errorf("%d rows of %d keys", len(all), ix.Keys())
	}
	third := memory.NewDatabase()
	if _, err := write(t, third.Open(), second, copying{}); err != nil {
		t.Fatal(err)
	}
	if got := rows(t, snapshotOf(t, serve(t, third.Open()))); !reflect.DeepEqual(got, all) {
		t.Errorf("%d rows became %d", len(all), len(got))
	}
}

func TestWriteRecordsFounders(t *testing.T) {
	first := snapshotOf(t, filled(t))
	founders := &mvcc.Bootstrap{ClusterID: 5, Members: []*pb.Member{{ID: 1, Name: "a", PeerURLs: []string{"http://a"}}, {ID: 2, Name: "b", PeerURLs: []string{"http://b"}}}}
	var ends []drivers.End
	for range 2 {
		log := memory.NewDatabase().Open()
		end, err := write(t, log, first, copying{members: founders})
		if err != nil {
			t.Fatal(err)
		}
		ends = append(ends, end)
		ix := serve(t, log).Index()
		if m := ix.Members(); len(m) != 2 || ix.Cluster() != 5 || m[0].Name != "a" || !m[0].Founder() || m[1].Founder() {
			t.Errorf("cluster %d has %v", ix.Cluster(), m)
		}
	}
	if ends[0] != ends[1] {
		t.Errorf("two members end at %v and %v", ends[0], ends[1])
	}
}

func TestWriteKeepsAuthEnabled(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	w, err := etcdfile.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	root := &authpb.User{Name: []byte("root"), Password: []byte("hash"), Roles: []string{"root"}}
	meta := &etcdfile.Meta{Compact: -1, Auth: etcdfile.Auth{Enabled: true, Revision: 4, Users: []*authpb.User{root}, Roles: []*authpb.Role{{Name: []byte("root")}}}}
	if err := errors.Join(w.Finish(meta), w.Close()); err != nil {
		t.Fatal(err)
	}
	f, err := etcdfile.Open(path, etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	log := memory.NewDatabase().Open()
	if _, err := write(t, log, f, copying{}); err != nil {
		t.Fatal(err)
	}
	if ix := serve(t, log).Index(); !ix.AuthEnabled() || ix.AuthRev != 4 || len(ix.TokenKey()) > 0 {
		t.Errorf("authentication is on: %t, at revision %d, with the key %x", ix.AuthEnabled(), ix.AuthRev, ix.TokenKey())
	}
}

func TestWriteRefusesNonEmptyLog(t *testing.T) {
	mem := memory.NewDatabase()
	do(t, serve(t, mem.Open()), &pb.PutRequest{Key: []byte("k")})
	if _, err := write(t, mem.Open(), snapshotOf(t, filled(t)), copying{}); !errors.Is(err, drivers.ErrConflict) {
		t.Error(err)
	}
}
