package snapshot

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// datastores returns one function for each kind of datastore.
// Each function restores a snapshot into its kind of datastore, and starts Keelson on the result.
func datastores(t *testing.T) map[string]func(t *testing.T, path string, flags ...string) *server {
	t.Helper()
	postgres := pg.Run(t, pg.Options{})
	names := 0
	return map[string]func(*testing.T, string, ...string) *server{
		"sqlite": func(t *testing.T, path string, flags ...string) *server {
			return startBinary(t, "keelson", restoreBy(t, "keelson", path, flags...))
		},
		"postgres": func(t *testing.T, path string, flags ...string) *server {
			names++
			place := []string{"--datastore", postgres.URL("postgres"), "--datastore-name", fmt.Sprint("restored_", names)}
			run(t, "keelson", append(append([]string{"snapshot", "restore", path}, place...), flags...)...)
			return startBinary(t, "keelson", t.TempDir(), place...)
		},
	}
}

// sameTools checks that keelson and etcdutl print the same output for "snapshot status", in each output format.
func sameTools(t *testing.T, path string) {
	t.Helper()
	for _, format := range []string{"simple", "table", "json", "fields"} {
		want := run(t, "etcdutl", "snapshot", "status", path, "--write-out", format)
		got := run(t, "keelson", "snapshot", "status", path, "--write-out", format)
		if !bytes.Equal(got, want) {
			t.Errorf("keelson says\n%s\netcdutl says\n%s", got, want)
		}
	}
}

// filledEtcd starts an etcd with history, tombstones, leases and a compaction.
// It also returns the first revision after the compact revision. Hashes can be compared from that revision on.
func filledEtcd(t *testing.T, seed uint64) (s *server, from int64) {
	t.Helper()
	return filledIn(t, t.TempDir(), seed)
}

func filledIn(t *testing.T, dir string, seed uint64) (s *server, from int64) {
	t.Helper()
	rng := rand.New(rand.NewPCG(seed, seed))
	s = start(t, dir)
	s.grant()
	s.change(rng, 120)
	s.txn(del("\x00", "\x00"))
	s.change(rng, 40)
	from = s.revision() - 20
	s.compact(from - 1)
	s.change(rng, 60)
	return s, from
}

// TestDrill restores an etcd snapshot into Keelson, and a Keelson snapshot into etcd. It compares the servers at every revision.
func TestDrill(t *testing.T) {
	original, from := filledEtcd(t, 11)
	saved := original.save()
	sameTools(t, saved)
	for name, restored := range datastores(t) {
		t.Run(name, func(t *testing.T) {
			k := restored(t, saved)
			checkSame(t, original, k, from)
			back := k.save()
			sameTools(t, back)
			checkSame(t, k, start(t, restore(t, back)), from)
			// Write more and repeat the round trip, this time with "keelson snapshot save".
			k.change(rand.New(rand.NewPCG(12, 12)), 50)
			at := k.revision() - 30
			k.compact(at)
			k.change(rand.New(rand.NewPCG(13, 13)), 10)
			again := filepath.Join(t.TempDir(), "again")
			run(t, "keelson", "snapshot", "save", again, "--endpoints", k.Endpoint)
			sameTools(t, again)
			e := start(t, restore(t, again))
			checkSame(t, k, e, at+1)
			checkSame(t, e, restored(t, e.save()), at+1)
		})
	}
}

// TestDrillBumped checks that a restore with --bump-revision has the same effect in etcdutl and in keelson.
// Later snapshots of the two restored servers must keep the raised revision.
func TestDrillBumped(t *testing.T) {
	original, _ := filledEtcd(t, 21)
	saved, at := original.save(), original.revision()
	bump := []string{"--bump-revision", "1000000", "--mark-compacted"}
	e := start(t, restore(t, saved, bump...))
	for name, restored := range datastores(t) {
		t.Run(name, func(t *testing.T) {
			k := restored(t, saved, bump...)
			bumped := at + 1_000_000
			checkSame(t, e, k, bumped)
			for _, s := range []*server{e, k} {
				_, err := s.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), Revision: at})
				if rpctypes.Error(err) != rpctypes.ErrCompacted {
					t.Errorf("range at an old revision: got %v, want ErrCompacted", err)
				}
			}
			checkSame(t, k, start(t, restore(t, k.save())), bumped)
			checkSame(t, e, restored(t, e.save()), bumped)
			// The servers must also agree after more writes: each key's version continues from its restored value.
			x, y := restored(t, e.save()), start(t, restore(t, k.save()))
			for _, s := range []*server{x, y} {
				s.change(rand.New(rand.NewPCG(22, 22)), 30)
			}
			checkSame(t, x, y, bumped+1)
			// Bump the revision a second time, with the tools swapped: keelson restores the data that etcdutl bumped first, and vice versa.
			p, q := restored(t, x.save(), bump...), start(t, restore(t, y.save(), bump...))
			checkSame(t, p, q, p.revision())
		})
	}
}

// TestRestoreDatabaseFile restores the database file of a stopped etcd instead of a snapshot.
func TestRestoreDatabaseFile(t *testing.T) {
	dir := t.TempDir()
	s := start(t, dir)
	s.grant()
	s.change(rand.New(rand.NewPCG(31, 31)), 100)
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	bare := copyFile(t, database(dir))
	sameTools(t, bare)
	if err := s.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	checkSame(t, s, startBinary(t, "keelson", restoreBy(t, "keelson", bare, "--skip-hash-check")), 1)
}

// cluster restores three members from a snapshot and starts them.
func cluster(t *testing.T, path string) []*server {
	t.Helper()
	all := launch.PrepareCluster(t, 3, launch.Options{Flags: []string{"--initial-cluster-token=restored"}})
	for _, m := range all {
		restoreMember(t, m, path)
	}
	return startTogether(t, all...)
}

// awaitSameRevision waits until s has applied all committed writes. It then checks that s has the same revision as the given member.
func (s *server) awaitSameRevision(with *server) {
	s.t.Helper()
	s.catchUp()
	if a, b := s.revision(), with.revision(); a != b {
		s.t.Fatalf("a member is at revision %d, and another at %d", a, b)
	}
}

// catchUp waits until a member has applied all committed writes.
func (s *server) catchUp() {
	s.t.Helper()
	if _, err := s.Range(s.t.Context(), &pb.RangeRequest{Key: []byte("none")}); err != nil { // a linearizable read waits for those writes
		s.t.Fatal(err)
	}
}

// add adds a member. It retries until the existing members have been connected long enough.
func (s *server) add(url string) {
	s.t.Helper()
	await.Success(s.t, "the new member to be accepted", func(ctx context.Context) error {
		_, err := s.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{url}})
		if err != nil && !errors.Is(rpctypes.Error(err), rpctypes.ErrUnhealthy) {
			return await.GiveUp(err)
		}
		return err
	})
}

// TestDrillCluster checks that three members restored from one snapshot form a cluster that has the snapshot's data.
// The cluster must accept writes and a new member. A member must deliver a complete snapshot even when there is no leader.
func TestDrillCluster(t *testing.T) {
	original, from := filledEtcd(t, 41)
	members := cluster(t, original.save())
	for _, m := range members {
		m.awaitSameRevision(members[0])
		checkSame(t, original, m, from)
	}
	members[1].change(rand.New(rand.NewPCG(42, 42)), 30)
	url := "http://" + ports.Address(t)
	members[2].add(url)
	fourth := connect(t, launch.Run(t, launch.Options{
		Name: "m3", PeerURL: url, InitialCluster: members[0].InitialCluster + ",m3=" + url, Flags: []string{"--initial-cluster-state=existing"},
	}))
	fourth.awaitSameRevision(members[0])
	for _, m := range members {
		m.awaitSameRevision(fourth)
		checkSame(t, m, fourth, from)
	}
	// Stop three of four members, so that there is no leader.
	for _, m := range members {
		if err := m.Stop(); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	leaderless := fourth.save()
	sameTools(t, leaderless)
	r, err := fourth.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Serializable: true})
	if err != nil {
		t.Fatal(err)
	}
	e := start(t, restore(t, leaderless))
	var kept []string
	for _, kv := range r.Kvs {
		kept = append(kept, kv.String())
	}
	if got := e.keys(0); !reflect.DeepEqual(got, kept) || e.revision() != r.Header.Revision {
		t.Errorf("at revision %d: %d keys, and %d of the snapshot at %d", r.Header.Revision, len(kept), len(got), e.revision())
	}
}

// TestDrillFollower checks that the snapshots of all members have the same content.
func TestDrillFollower(t *testing.T) {
	original, from := filledEtcd(t, 51)
	members := cluster(t, original.save())
	members[0].change(rand.New(rand.NewPCG(52, 52)), 20)
	var first *etcdfile.File
	for _, m := range members {
		m.awaitSameRevision(members[0])
		saved := m.save()
		f := open(t, saved)
		if first == nil {
			first = f
			checkSame(t, m, start(t, restore(t, saved)), from)
		}
		sameRows(t, first, f)
		if got, want := f.Meta(), first.Meta(); len(got.Members) != 3 || !reflect.DeepEqual(got.Members, want.Members) || got.Compact != want.Compact || got.Revision != want.Revision {
			t.Errorf("%+v, and another member says %+v", got, want)
		}
	}
}

// TestDrillWrites checks that a snapshot taken during writes is consistent.
func TestDrillWrites(t *testing.T) {
	empty, _ := filledEtcd(t, 61)
	for name, restored := range datastores(t) {
		t.Run(name, func(t *testing.T) {
			s := restored(t, empty.save())
			consistentUnder(t, s, s)
		})
	}
	t.Run("cluster", func(t *testing.T) {
		members := cluster(t, empty.save())
		consistentUnder(t, members[0], members[1])
	})
}

// consistentUnder checks that snapshots taken during writes are consistent. Each write increments three counters in one transaction.
// So in every snapshot the counters must be equal and match the revision.
func consistentUnder(t *testing.T, writer, from *server) {
	t.Helper()
	base := writer.revision()
	step := func(ctx context.Context, i int64) error {
		var ops []*pb.RequestOp
		for k := range 3 {
			ops = append(ops, put(fmt.Sprint("counter", k), fmt.Append(bytes.Repeat([]byte("0"), 2000), i), 0))
		}
		_, err := writer.Txn(ctx, &pb.TxnRequest{Success: ops})
		return err
	}
	if err := step(t.Context(), 1); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	stepped := make(chan struct{}, 1)
	wg.Go(func() {
		for i := int64(2); ctx.Err() == nil; i++ {
			if err := step(ctx, i); err != nil && ctx.Err() == nil {
				t.Error(err)
				return
			}
			if i%50 == 0 {
				_, err := writer.Compact(ctx, &pb.CompactionRequest{Revision: base + i - 20, Physical: i%100 == 0})
				if err != nil && ctx.Err() == nil {
					t.Error(err)
					return
				}
			}
			select {
			case stepped <- struct{}{}:
			default:
			}
		}
	})
	from.catchUp()
	last := ""
	for range 8 {
		last = from.save()
		f := open(t, last)
		live := map[string]*mvccpb.KeyValue{}
		for row, err := range f.Rows() {
			kv := new(mvccpb.KeyValue)
			if err == nil {
				err = proto.Unmarshal(row.KeyValue, kv)
			}
			if err != nil {
				t.Fatal(err)
			}
			live[string(kv.Key)] = kv
		}
		rev := f.Meta().Revision
		for k := range 3 {
			kv := live[fmt.Sprint("counter", k)]
			var i int64
			if kv != nil {
				_, _ = fmt.Sscan(strings.TrimLeft(string(kv.Value), "0"), &i)
			}
			if kv == nil || kv.ModRevision != rev || base+i != rev || kv.Version != i {
				t.Errorf("at revision %d, %d after the first: key %d has %d, version %d, revision %d", rev, rev-base, k, i, kv.GetVersion(), kv.GetModRevision())
			}
		}
		<-stepped
	}
	e := start(t, restore(t, last))
	checkSame(t, e, startBinary(t, "keelson", restoreBy(t, "keelson", last)), e.revision())
}

// A container cannot make its deleted directory again. Its server then has the only copy of the last writes.
func TestSnapshotNeedsNoDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "gone")
	k := startBinary(t, "keelson", t.TempDir(), "--snapshot-dir="+dir)
	if err := errors.Join(os.RemoveAll(dir), os.WriteFile(dir, nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	checkSame(t, k, start(t, restore(t, k.save())), 1)
}

// TestDrillEmpty takes a snapshot of an empty server. It must leave no file in --snapshot-dir.
func TestDrillEmpty(t *testing.T) {
	dir := t.TempDir()
	k := startBinary(t, "keelson", t.TempDir(), "--snapshot-dir="+dir)
	saved := k.save()
	own, err := filepath.Glob(filepath.Join(dir, "keelson-*"))
	if err != nil || len(own) != 1 {
		t.Fatalf("subdirectories of --snapshot-dir: %v, error %v; want one", own, err)
	}
	if left, err := os.ReadDir(own[0]); err != nil || len(left) != 0 {
		t.Errorf("temporary files left: %v, error %v; want none", left, err)
	}
	sameTools(t, saved)
	e := start(t, restore(t, saved))
	checkSame(t, k, e, 1)
	checkSame(t, e, startBinary(t, "keelson", restoreBy(t, "keelson", e.save())), 1)
	var s struct{ Revision int64 }
	if err := json.Unmarshal(run(t, "keelson", "snapshot", "status", saved, "-w", "json"), &s); err != nil || s.Revision > 1 {
		t.Errorf("snapshot status %+v, error %v; want a revision of at most 1", s, err)
	}
	if info, err := os.Stat(saved); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("snapshot file %v, error %v; want mode 0600", info, err)
	}
}
