package equals_test

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// If the database loses acknowledged commits, the server refuses requests but passes /livez.
// It has recorded the loss when it tells its program, so a restart changes nothing.
func TestFailover(t *testing.T) {
	primary := pg.Run(t, pg.Options{})
	proxy, err := pg.StartProxy(primary)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = proxy.Close() })
	n, stop := startShared(t, proxy.URL("postgres"))
	put := func(value string) error {
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		_, err := n.Data.Do(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte(value)}, 1)
		return err
	}
	if err := put("kept"); err != nil {
		t.Fatal(err)
	}
	standby, err := primary.Standby(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = standby.Close() })
	if err := errors.Join(standby.Stop(t.Context()), put("lost"), primary.Kill(), standby.Restart(t.Context()), standby.Promote(t.Context())); err != nil {
		t.Fatal(err)
	}
	proxy.Redirect(standby)
	proxy.Cut()

	// The server must notice the lost commits without any client request.
	await.Until(t, "the server to notice", func() bool { return errors.Is(n.Data.Failure(), drivers.ErrDiverged) })
	if err := put("more"); !errors.Is(err, drivers.ErrDiverged) {
		t.Errorf("put: got %v, want ErrDiverged", err)
	}
	if err := n.Data.RangeInto(t.Context(), &pb.RangeRequest{Key: []byte("k"), Serializable: true}, nil); !errors.Is(err, drivers.ErrDiverged) {
		t.Errorf("a serializable read: %v", err)
	}
	if err := n.Store().LinearizableRead(t.Context()); err == nil {
		t.Error("/readyz passed, want a failure")
	}
	if err := n.Store().SerializableRead(t.Context()); err != nil {
		t.Errorf("/livez fails, and the server would be restarted: %v", err)
	}
	await.Value(t, "the report to the program", n.Store().Diverged())
	log := nt.Must[*postgres.Log](t)(postgres.Open(t.Context(), postgres.Options{URL: proxy.URL("postgres")}))
	defer log.Close()
	if revision, err := loss.NewDetector(log, loss.Seen{}).MarkIfLost(t.Context()); revision != 3 {
		t.Fatalf("the log has the mark %d (%v), want 3", revision, err)
	}
	stop()

	nt.Must[loss.Accepted](t)(loss.Accept(t.Context(), log, 0, time.Time{}))
	n, stop = startShared(t, proxy.URL("postgres"))
	defer stop()
	if err := put("again"); err != nil {
		t.Errorf("after a start: %v", err)
	}
	if rev := n.Data.Index().Rev; rev != 4+lineage.RestoreDistance {
		t.Errorf("the revision is %d", rev)
	}
}

// No server remembers what the database has lost, and there is no backup.
func TestDatabaseGoesBackWhileNoServerRuns(t *testing.T) {
	slow.Test(t)
	db := pg.RunService(t)
	var seen int64
	// run starts a server, checks whether it has raised the revision, writes 50 times, and stops it.
	run := func(wantRaise bool, meanwhile func(*nt.Node)) {
		t.Helper()
		n, stop := startShared(t, db.URL())
		defer stop()
		if ix := n.Data.Index(); ix.Rev < seen || wantRaise != (ix.Compact > seen) {
			t.Fatalf("the server is at revision %d, compacted at %d, and clients have seen %d", ix.Rev, ix.Compact, seen)
		}
		for range 50 {
			nt.Must[any](t)(n.Data.Do(nt.Patient(t), &pb.PutRequest{Key: []byte("k")}, 1))
		}
		seen = n.Data.Index().Rev
		meanwhile(n)
	}
	nothing := func(*nt.Node) {}
	run(false, nothing)
	failOver := db.Fork()
	run(false, nothing)
	failOver()
	run(true, nothing)

	// A server that runs through a failover vouches for the new primary, and a crash of the database loses nothing.
	run(false, func(n *nt.Node) {
		end := n.Data.Index().End
		db.SwitchOver()
		await.Until(t, "the record of the new primary", func() bool { return n.Data.Index().End != end })
	})
	assert.OK(t, errors.Join(db.Primary.Kill(), db.Primary.Restart(t.Context())))
	run(false, nothing)

	putBack := db.Dump()
	for range 2 {
		run(false, nothing)
		putBack()
		run(true, nothing)
	}
}

// startShared starts a server on a database; stop ends it.
func startShared(t *testing.T, url string) (n *nt.Node, stop func()) {
	t.Helper()
	opts, _, err := config.Load(config.Input{Args: []string{
		"--name=one", "--bcrypt-cost=4", "--datastore=" + url, "--data-dir=" + t.TempDir(),
		"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
	}})
	if err != nil {
		t.Fatal(err)
	}
	if n, err = nt.Open(t.Context(), opts, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- n.Run(ctx) }()
	await.Until(t, "the server to join the roster", func() bool {
		if len(done) > 0 {
			t.Fatal(<-done)
		}
		return len(n.Group.(*equals.Group).Roster().Servers()) > 0
	})
	return n, func() {
		cancel()
		if err := errors.Join(<-done, n.Close()); err != nil {
			t.Errorf("stop: %v", err)
		}
	}
}

// A managed database may hide its timeline and its system identifier. The tables then still show a dump.
func TestDumpIsNoticedWithoutPrivileges(t *testing.T) {
	slow.Test(t)
	db := pg.RunService(t)
	nt.Must[string](t)(db.Primary.Query(t.Context(), `CREATE ROLE guest LOGIN PASSWORD 'guest'; GRANT CREATE ON DATABASE postgres TO guest;
		REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC`))
	revision := func() int64 {
		n, stop := startShared(t, "postgres://guest:guest@"+db.Primary.Address()+"/postgres?sslmode=disable")
		defer stop()
		return n.Data.Index().Rev
	}
	assert.Equal(t, revision(), 1)
	assert.Equal(t, revision(), 1)
	db.Dump()()
	assert.Equal(t, revision() > lineage.UnattendedDistance, true)
}
