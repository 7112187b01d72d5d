package host

import (
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"
	"weak"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func (f *fixture) awaitUnloaded(name string) {
	f.t.Helper()
	await.Until(f.t, "the unloading", func() bool {
		f.mu.Lock()
		defer f.mu.Unlock()
		return f.tenants[name] == nil
	})
}

// Leases run on after an idle unload, and stand still after the host has stopped.
func TestLeasesOfUnloadedStores(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	const ttl = 3600
	idle, stopped := newFixture(t, "--idle-time=10ms"), newFixture(t)
	ctx := nt.Patient(t)
	idleCert, stoppedCert := idle.create("red"), stopped.create("red")

	conn := idle.as(idleCert)
	leases := pb.NewLeaseClient(conn)
	nt.Must[*pb.LeaseGrantResponse](t)(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 1, TTL: ttl}))
	nt.Must[*pb.LeaseGrantResponse](t)(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 2, TTL: 2}))
	// On a slow machine the lease may have ended already. The key must then be gone too.
	if _, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("owner"), Lease: 2}); err != nil {
		nt.Must[*pb.DeleteRangeResponse](t)(pb.NewKVClient(conn).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("owner")}))
	}
	conn.Close()
	idle.awaitUnloaded("red")

	began := time.Now()
	nt.Must[*pb.LeaseGrantResponse](t)(pb.NewLeaseClient(stopped.as(stoppedCert)).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 1, TTL: ttl}))
	stopped.stop()
	down := time.Now()
	await.Until(t, "three seconds without a store", func() bool { return time.Since(down) > 3*time.Second })

	idle.wantOwner(idleCert, "an empty store")
	if r := nt.Must[*pb.LeaseTimeToLiveResponse](t)(pb.NewLeaseClient(idle.as(idleCert)).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: 1})); r.TTL > ttl-2 || r.TTL <= 0 {
		t.Errorf("after an idle unload the lease has %d s, want less than %d", r.TTL, ttl-1)
	}

	downtime := time.Since(down)
	stopped.start()
	r := nt.Must[*pb.LeaseTimeToLiveResponse](t)(pb.NewLeaseClient(stopped.as(stoppedCert)).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: 1}))
	if least := ttl - 1 - int64((time.Since(began)-downtime)/time.Second); r.TTL < least {
		t.Errorf("after a stop of the host the lease has %d s, want at least %d", r.TTL, least)
	}
}

// On Postgres the leases run on from when the last host has unloaded the store, whichever host loads it next.
func TestLeasesOnTwoHosts(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	const ttl = 3600
	flags := []string{"--idle-time=10ms", "--datastore=" + pg.Database(t, pg.Run(t, pg.Options{}), "hosts")}
	a := newFixture(t, flags...)
	b := &fixture{t: t, dir: a.dir, clientCA: a.clientCA, admins: a.admins}
	b.start(append(flags, "--admin-socket="+a.dir+"/b.sock")...)
	ctx, red := nt.Patient(t), a.create("red")

	first, second := a.as(red), b.as(red)
	nt.Must[*pb.LeaseGrantResponse](t)(pb.NewLeaseClient(second).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 1, TTL: ttl}))
	nt.Must[*pb.LeaseGrantResponse](t)(pb.NewLeaseClient(first).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 2, TTL: 3}))
	first.Close()
	a.awaitUnloaded("red")
	b.mu.Lock()
	data := b.tenants["red"].hosted.Store().Data
	b.mu.Unlock()
	await.Until(t, "the host with a client has ended the rest", func() bool {
		ix, err := data.Linearizable(ctx)
		return err == nil && ix.Rest() == nil
	})
	second.Close()
	b.awaitUnloaded("red")
	down := time.Now()
	await.Until(t, "four seconds without a store", func() bool { return time.Since(down) > 4*time.Second })

	leases := pb.NewLeaseClient(a.as(red))
	if r := nt.Must[*pb.LeaseLeasesResponse](t)(leases.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})); len(r.Leases) != 1 {
		t.Errorf("the leases are %v, want only the long one", r.Leases)
	}
	if r := nt.Must[*pb.LeaseTimeToLiveResponse](t)(leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: 1})); r.TTL > ttl-2 || r.TTL <= 0 {
		t.Errorf("the lease has %d s, want less than %d", r.TTL, ttl-1)
	}
}

// An unloaded store has no open file. No goroutine or timer refers to it. Its Raft log stays small, however often it is loaded.
func TestUnloadedStoreLeavesNothing(t *testing.T) {
	f := newFixture(t, "--idle-time=10ms")
	red := f.create("red")
	for range 5 {
		f.awaitUnloaded("red")
		f.wantOwner(red, "red")
	}
	conn := f.as(red)
	nt.Must[*pb.LeaseGrantResponse](t)(pb.NewLeaseClient(conn).LeaseGrant(nt.Patient(t), &pb.LeaseGrantRequest{TTL: 3600}))
	f.mu.Lock()
	s := f.tenants["red"].hosted.Store()
	f.mu.Unlock()
	store, data, lessor := weak.Make(s), weak.Make(s.Data), weak.Make(s.Lessor)
	conn.Close()
	f.awaitUnloaded("red")
	await.Until(t, "the store's memory is free", func() bool {
		runtime.GC()
		return store.Value() == nil && data.Value() == nil && lessor.Value() == nil
	})

	stores := filepath.Join(f.dir, "data", "stores")
	for _, fd := range nt.Must[[]string](t)(filepath.Glob("/proc/self/fd/*")) {
		if target, _ := os.Readlink(fd); strings.HasPrefix(target, stores) {
			t.Errorf("%s is still open", target)
		}
	}
	var files, bytes int64
	if err := filepath.Walk(stores, func(path string, info os.FileInfo, err error) error {
		if err == nil && strings.HasSuffix(path, ".seg") {
			files, bytes = files+1, bytes+info.Size()
		}
		return err
	}); err != nil || files == 0 || files > 4 || bytes > 512<<10 {
		t.Errorf("the Raft log has %d files of %d bytes: %v", files, bytes, err)
	}
}

// An idle store is shown as loaded until it has stopped. Only then has it uploaded its last changes.
func TestStoreIsLoadedUntilItHasStopped(t *testing.T) {
	f := newFixture(t, "--idle-time=10ms", "--backup-continuous=1h", "--backup-to="+t.TempDir())
	red := f.create("red")
	for range 10 {
		f.wantOwner(red, "red")
		await.Until(t, "the unloading", func() bool { return !f.Stats()["red"].Loaded })
		f.mu.Lock()
		runs := f.tenants["red"] != nil
		f.mu.Unlock()
		if runs {
			t.Fatal("the store still runs")
		}
	}
}
