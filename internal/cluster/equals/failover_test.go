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
	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/server/config"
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
	if _, _, err := n.Data.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Serializable: true}); !errors.Is(err, drivers.ErrDiverged) {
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
	if revision, err := loss.NewDetector(log, loss.Seen{}).Testify(t.Context()); revision != 3 {
		t.Fatalf("the log has the mark %d (%v), want 3", revision, err)
	}
	stop()

	nt.Must[loss.Accepted](t)(loss.Accept(t.Context(), log, 0))
	n, stop = startShared(t, proxy.URL("postgres"))
	defer stop()
	if err := put("again"); err != nil {
		t.Errorf("after a start: %v", err)
	}
	if rev := n.Data.Index().Rev; rev != 4+headroom.Revisions {
		t.Errorf("the revision is %d", rev)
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
