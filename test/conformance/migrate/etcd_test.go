package migrate

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdfile"
	mover "github.com/keelson-io/keelson/internal/migrate"
	"github.com/keelson-io/keelson/test/kit/await"
)

func op(m proto.Message) *pb.RequestOp {
	if put, ok := m.(*pb.PutRequest); ok {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
	}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: m.(*pb.DeleteRangeRequest)}}
}

// load makes n random changes: puts with and without a lease, single and range deletes, and transactions.
func (s *server) load(seed uint64, n int) {
	s.t.Helper()
	r := rand.New(rand.NewPCG(seed, 0))
	key := func() []byte { return fmt.Appendf(nil, "/k%02d", r.IntN(20)) }
	value := func() []byte { return []byte(strings.Repeat(fmt.Sprint(r.IntN(1000)), r.IntN(40))) }
	lease := func() int64 {
		if r.IntN(3) == 0 {
			return 77
		}
		return 0
	}
	for range n {
		var err error
		switch r.IntN(8) {
		case 0:
			_, err = s.DeleteRange(s.t.Context(), &pb.DeleteRangeRequest{Key: key()})
		case 1:
			_, err = s.DeleteRange(s.t.Context(), &pb.DeleteRangeRequest{Key: []byte("/k1"), RangeEnd: []byte("/k13")})
		case 2:
			ops := []*pb.RequestOp{op(&pb.DeleteRangeRequest{Key: []byte("/k0"), RangeEnd: []byte("/k04")})}
			for i := range 3 {
				ops = append(ops, op(&pb.PutRequest{Key: fmt.Append(nil, "/t", i), Value: value(), Lease: lease()}))
			}
			_, err = s.Txn(s.t.Context(), &pb.TxnRequest{Success: ops})
		default:
			_, err = s.Put(s.t.Context(), &pb.PutRequest{Key: key(), Value: value(), Lease: lease()})
		}
		if err != nil {
			s.t.Fatal(err)
		}
	}
}

// fill writes a history and compacts it in the middle. It returns the compact revision and the current revision.
func (s *server) fill(seed uint64) (compact, current int64) {
	s.t.Helper()
	ctx := s.t.Context()
	must[*pb.LeaseGrantResponse](s.t)(s.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 77, TTL: 3600}))
	s.load(seed, 150)
	compact = s.revision()
	s.load(seed+1, 100)
	must[*pb.CompactionResponse](s.t)(s.Compact(ctx, &pb.CompactionRequest{Revision: compact, Physical: true}))
	must[*pb.AuthRoleAddResponse](s.t)(s.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "reader"}))
	must[*pb.AuthUserAddResponse](s.t)(s.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "ann", Password: "secret"}))
	must[*pb.AuthUserGrantRoleResponse](s.t)(s.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "ann", Role: "reader"}))
	return compact, s.revision()
}

// extent is a range of revisions.
type extent struct{ from, to int64 }

// compare checks that two servers have the same history, lease and user.
func (s *server) compare(want *server, e extent) {
	s.t.Helper()
	// Skip the hash at the compact revision. Until etcd restarts, it returns the hash that it computed before the compaction.
	checkSame(s.t, "HashKV", want.hashes(e.from+1, e.to), s.hashes(e.from+1, e.to))
	checkSame(s.t, "Range", want.history("\x00", "\x00", e.from, e.to, true), s.history("\x00", "\x00", e.from, e.to, true))
	if w, g := want.events("/", "0", e.from+1, e.to, true), s.events("/", "0", e.from+1, e.to, true); w != g {
		s.t.Errorf("a watch sees\n%s\nwant\n%s", g, w)
	}
	ttl := func(s *server) string {
		r := must[*pb.LeaseTimeToLiveResponse](s.t)(s.LeaseTimeToLive(s.t.Context(), &pb.LeaseTimeToLiveRequest{ID: 77, Keys: true}))
		slices.SortFunc(r.Keys, bytes.Compare)
		return fmt.Sprintf("%d %q", r.GrantedTTL, r.Keys)
	}
	if w, g := ttl(want), ttl(s); w != g {
		s.t.Errorf("the lease has %s, want %s", g, w)
	}
	user := must[*pb.AuthUserGetResponse](s.t)(s.UserGet(s.t.Context(), &pb.AuthUserGetRequest{Name: "ann"}))
	if fmt.Sprint(user.Roles) != "[reader]" {
		s.t.Errorf("the user has the roles %q", user.Roles)
	}
}

// TestEtcd checks that a migration from etcd to Keelson and back keeps the data of every retained revision.
// The source is a running etcd. The way back goes through a snapshot, which etcdutl restores for a second etcd.
func TestEtcd(t *testing.T) {
	etcd := start(t, "etcd", t.TempDir())
	compact, current := etcd.fill(1)
	kept := extent{compact, current}
	dir := t.TempDir()
	data := filepath.Join(dir, "data")
	migrate(t, etcd.URL(), "dir:"+data)
	checkRefused(t, "not empty", etcd.URL(), "dir:"+data)

	keelson := start(t, "keelson", dir)
	keelson.compare(etcd, kept)
	// Migrate from a running Keelson.
	snapshot := filepath.Join(t.TempDir(), "snapshot")
	migrate(t, keelson.URL(), "snapshot:"+snapshot)
	checkRefused(t, "in use", data, "snapshot:"+snapshot+"2")
	if err := keelson.Stop(); err != nil {
		t.Fatal(err)
	}
	// Migrate from a stopped Keelson.
	migrate(t, data, "snapshot:"+snapshot+"2")
	checkRefused(t, "not empty", data, "snapshot:"+snapshot)

	for _, file := range []string{snapshot, snapshot + "2"} {
		back := t.TempDir()
		run(t, "etcdutl", "snapshot", "restore", file, "--data-dir", filepath.Join(back, "data"))
		again := start(t, "etcd", back)
		again.compare(etcd, kept)
		if err := again.Stop(); err != nil {
			t.Fatal(err)
		}
	}
	run(t, "keelson", "check", "--data-dir", data)
}

// TestEtcdDir migrates from etcd's data directory after a clean stop. The migration must refuse the directory while etcd runs.
// It must also refuse if etcd was killed and its WAL has writes that its database lacks.
func TestEtcdDir(t *testing.T) {
	dir := t.TempDir()
	data := filepath.Join(dir, "data")
	// Make etcd commit its database only at shutdown.
	late := []string{"--backend-batch-interval=1h"}
	etcd := start(t, "etcd", dir, late...)
	compact, current := etcd.fill(2)
	// These puts reach only etcd's WAL. Unlike some other requests, a put does not force a commit of the database.
	for range 3 {
		must[*pb.PutResponse](t)(etcd.Put(t.Context(), &pb.PutRequest{Key: []byte("/late"), Value: []byte("x"), Lease: 77}))
	}
	current += 3
	target := filepath.Join(t.TempDir(), "data")
	checkRefused(t, "in use", data, "dir:"+target)
	if err := etcd.Kill(); err != nil {
		t.Fatal(err)
	}
	checkRefused(t, "was killed", data, "dir:"+target)
	migrate(t, data, "dir:"+target+"lossy", "--ignore-wal")

	etcd = start(t, "etcd", dir, late...)
	// Send a read, to wait until etcd has replayed its WAL.
	must[*pb.RangeResponse](t)(etcd.Range(t.Context(), &pb.RangeRequest{Key: []byte("none")}))
	// etcd serves before it handles signals. It logs this line afterwards.
	if err := etcd.AwaitLog(await.Context(t), "successfully notified init daemon"); err != nil {
		t.Fatal(err)
	}
	if err := etcd.Stop(); err != nil {
		t.Fatal(err)
	}
	wal, elsewhere := filepath.Join(data, "member", "wal"), filepath.Join(dir, "wal")
	if err := os.Rename(wal, elsewhere); err != nil {
		t.Fatal(err)
	}
	checkRefused(t, "--wal-dir", data, "dir:"+target)
	migrate(t, data, "dir:"+target, "--wal-dir", elsewhere)
	if err := os.Rename(elsewhere, wal); err != nil {
		t.Fatal(err)
	}
	etcd = start(t, "etcd", dir)
	start(t, "keelson", filepath.Dir(target)).compare(etcd, extent{compact, current})
}

// TestEndpoint migrates to a running server, once with only the live keys and once with all changes.
// The migration must require --yes if data would be lost, and --merge if the target already has keys.
func TestEndpoint(t *testing.T) {
	for _, name := range []string{"etcd", "keelson"} {
		t.Run(name, func(t *testing.T) {
			source := start(t, "etcd", t.TempDir())
			source.fill(3)
			live, whole := start(t, name, t.TempDir()), start(t, name, t.TempDir())
			checkRefused(t, "some data would be lost", source.URL(), live.URL())
			if got := live.revision(); got != 1 {
				t.Errorf("a refused migration has made revision %d", got)
			}
			out := migrate(t, source.URL(), live.URL(), "--yes")
			if !strings.Contains(out, "snapshot restore") {
				t.Errorf("the output does not suggest snapshot restore:\n%s", out)
			}
			checkRefused(t, "--merge", source.URL(), live.URL(), "--yes")
			migrate(t, source.URL(), live.URL(), "--yes", "--merge")
			migrate(t, source.URL(), whole.URL(), "--yes", "--history")
			want := source.values()
			for _, s := range []*server{live, whole} {
				if got := s.values(); got != want {
					t.Errorf("the target has\n%s\nwant\n%s", got, want)
				}
			}
			if before, after := live.revision(), whole.revision(); after < before {
				t.Errorf("revision with --history is %d, want at least %d as without it", after, before)
			}
		})
	}
}

// awaitLeaseExpiry grants a lease with the shortest TTL and waits until it expires.
func (s *server) awaitLeaseExpiry() {
	s.t.Helper()
	id := must[*pb.LeaseGrantResponse](s.t)(s.LeaseGrant(s.t.Context(), &pb.LeaseGrantRequest{TTL: 1})).ID
	await.Until(s.t, "the lease to expire", func() bool {
		return must[*pb.LeaseTimeToLiveResponse](s.t)(s.LeaseTimeToLive(s.t.Context(), &pb.LeaseTimeToLiveRequest{ID: id})).GrantedTTL <= 0
	})
}

// TestShortLeases checks that copied leases do not expire during a slow migration to a running server. This includes leases that
// already exist on the target. If the target grants a longer TTL than requested, the migration must report that.
func TestShortLeases(t *testing.T) {
	source := bigFile(t, 300, etcdfile.Lease{ID: 77, TTL: 5}, etcdfile.Lease{ID: 78, TTL: 1})
	for _, name := range []string{"etcd", "keelson"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := start(t, name, t.TempDir(), "--election-timeout=3000") // the shortest TTL is then 5 s, which outlasts a busy machine's stalls
			var planned, lost string
			steps := map[string]bool{}
			o := mover.Options{
				From: mover.Place{Kind: mover.Snapshot, Where: source}, To: mover.Place{Kind: mover.Endpoint, Where: s.URL()}, Accept: true, Logger: slog.New(slog.DiscardHandler),
				Plan: func(p mover.Plan) { planned = strings.Join(p.Lost, "\n") },
				Lost: func(text string) { lost = text },
				// Stall the migration long enough for a short lease to expire. The first place to stall is between writes.
				// The second is in the verification, between reading the target's keys and reading its leases.
				Progress: func(step string, done, _ int64) {
					if step == "writing" || step == "reading the target back" && done > 0 {
						steps[step] = true
						s.awaitLeaseExpiry()
					}
				},
			}
			for _, o.Merge = range []bool{false, true} {
				proof, err := mover.Run(t.Context(), o)
				if err != nil || proof.Source != proof.Target || proof.Target.Keys != 300 || len(steps) != 2 {
					t.Fatalf("merge %v: proof %+v, error %v, stalled in %v; want 300 equal keys and two stalled steps", o.Merge, proof, err, steps)
				}
				if raised := "lease 4e has 5 s instead of 1 s"; !strings.Contains(planned+lost, raised) {
					t.Errorf("merge %v: the raised TTL is missing from the plan\n%s\nand from the report %q", o.Merge, planned, lost)
				}
				clear(steps)
				lost = ""
			}
		})
	}
}

// TestMigrateDuringWrites checks that the copy of a busy server equals that server's state at one revision.
func TestMigrateDuringWrites(t *testing.T) {
	for _, name := range []string{"etcd", "keelson"} {
		t.Run(name, func(t *testing.T) {
			source := start(t, name, t.TempDir())
			end := source.write()
			var dirs []string
			for range 2 {
				dir := t.TempDir()
				migrate(t, source.URL(), "dir:"+filepath.Join(dir, "data"), "--yes")
				dirs = append(dirs, dir)
			}
			checkRefused(t, "the source has advanced to revision", source.URL(), "dir:"+filepath.Join(t.TempDir(), "data"))
			end()
			for _, dir := range dirs {
				copied := start(t, "keelson", dir)
				at := copied.revision()
				t.Logf("taken at revision %d of %d", at, source.revision())
				checkSame(t, "HashKV", source.hashes(at-20, at), copied.hashes(at-20, at))
				checkSame(t, "Range", source.history("/", "0", at-20, at, true), copied.history("/", "0", at-20, at, true))
			}
		})
	}
}

// write starts changing keys in the background, and returns after the first 100 transactions. The changes continue until end is called.
func (s *server) write() (end func()) {
	s.t.Helper()
	ctx, cancel := context.WithCancel(s.t.Context())
	begun, ended := make(chan struct{}), make(chan error, 1)
	go func() {
		for i := 0; ; i++ {
			if i == 100 {
				close(begun)
			}
			value := fmt.Append(nil, i)
			_, err := s.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
				op(&pb.PutRequest{Key: fmt.Append(nil, "/a", i%10), Value: value}), op(&pb.PutRequest{Key: []byte("/b"), Value: value}), op(&pb.DeleteRangeRequest{Key: fmt.Append(nil, "/a", (i+5)%10)}),
			}})
			if err != nil {
				if ctx.Err() != nil {
					err = nil
				}
				ended <- err
				return
			}
		}
	}()
	select {
	case <-begun:
	case err := <-ended:
		cancel()
		s.t.Fatal(err)
	}
	return func() {
		s.t.Helper()
		cancel()
		if err := <-ended; err != nil {
			s.t.Fatal(err)
		}
	}
}

// values returns the live keys with their values and leases. A migration to a running server preserves only these fields.
func (s *server) values() string {
	var b strings.Builder
	resp := must[*pb.RangeResponse](s.t)(s.Range(s.t.Context(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))
	for _, kv := range resp.Kvs {
		fmt.Fprintf(&b, "%q=%q lease %x\n", kv.Key, kv.Value, kv.Lease)
	}
	return b.String()
}
