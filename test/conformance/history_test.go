package conformance

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/kit/launch"
)

var (
	clients   = flag.Int("clients", 10, "clients at once, of the history tests")
	requests  = flag.Int("requests", 250, "requests of each client in a round")
	histories = flag.Int("histories", 1, "histories to check, each with a seed of its own")
	kills     = flag.Int("kills", 3, "how often the server is killed in a history of TestHistoryKilled")
)

// TestHistory checks that concurrent clients get consistent answers from the server under test.
func TestHistory(t *testing.T) { checkHistories(t, *server, 0) }

// TestHistoryKilled kills the server under load and starts it again.
func TestHistoryKilled(t *testing.T) { checkHistories(t, *server, *kills) }

// TestHistoryOfEtcdKilled runs the checks of TestHistoryKilled on etcd, to show that they accept a correct server.
func TestHistoryOfEtcdKilled(t *testing.T) { checkHistories(t, "etcd", *kills) }

func checkHistories(t *testing.T, name string, kills int) {
	for i := range *histories {
		n := *seed + uint64(i)
		t.Run(fmt.Sprintf("seed=%d", n), func(t *testing.T) {
			h := recordHistory(t, name, n, kills)
			if err := history.Check(h.recorder.Ops(), h.views); err != nil {
				t.Errorf("-seed=%d: %v", n, err)
			}
			t.Logf("%d requests, %d events", len(h.recorder.Ops()), len(h.views[0].Events()))
		})
	}
}

// recording holds a server, the requests sent to it, and its watchers.
type recording struct {
	process  *launch.Server
	recorder *history.Recorder
	views    []*history.View
}

// recordHistory puts load on a server in rounds. Every round except the last ends with a kill.
func recordHistory(t *testing.T, name string, seed uint64, kills int) *recording {
	t.Helper()
	p := start(t, launch.Binary(t, name), nil)
	h := &recording{process: p.Server, recorder: history.NewRecorder(), views: []*history.View{
		history.NewView("all", []byte("k"), []byte("l")), history.NewView("all too", []byte("k"), []byte("l")),
		history.NewView("k0", []byte("k0"), nil), history.NewView("k1 to k3", []byte("k1"), []byte("k3")),
	}}
	for round := range kills + 1 {
		load := &history.Load{Seed: seed, Round: round, Clients: *clients, Requests: *requests, Keys: 5, Recorder: h.recorder}
		if err := h.round(t.Context(), load, round < kills); err != nil {
			t.Fatalf("-seed=%d, round %d: %v", seed, round, err)
		}
	}
	// A watcher that starts afterwards must see the same events.
	late := history.NewView("late", []byte("k"), []byte("l"))
	h.views = append(h.views, late)
	if err := h.awaitViews(t.Context()); err != nil {
		t.Fatal(err)
	}
	return h
}

// round runs the clients and the watchers. If kill is set, the server is killed halfway and restarted.
func (h *recording) round(ctx context.Context, load *history.Load, kill bool) error {
	var conns []grpc.ClientConnInterface
	for range 4 {
		conn, err := dialHistory(h.process)
		if err != nil {
			return err
		}
		defer conn.Close()
		conns = append(conns, conn)
	}
	watching, stop := context.WithCancel(ctx)
	defer stop()
	var watchers errgroup.Group
	for i, v := range h.views {
		watchers.Go(func() error {
			if err := v.Watch(watching, conns[i%len(conns)]); watching.Err() == nil {
				return err
			}
			return nil
		})
	}
	var killed error
	end := func() {}
	if kill {
		end = func() { killed = h.process.Kill() }
	}
	began := h.recorder.Now()
	load.Run(ctx, conns, int64(load.Clients*load.Requests/2), end)
	if !kill {
		stop()
		if err := watchers.Wait(); err != nil {
			return err
		}
		for _, op := range h.recorder.Ops() {
			if op.Unknown && op.Begin >= began {
				return fmt.Errorf("no answer, and nobody killed the server: %v", op)
			}
		}
		return nil
	}
	_ = watchers.Wait() // ignore the errors: the kill broke the streams
	if err := errors.Join(killed, h.process.Start(ctx)); err != nil {
		return err
	}
	h.recorder.Served()
	return nil
}

// dialHistory returns a connection whose requests fail when the server is down, instead of waiting for a restart.
func dialHistory(p *launch.Server) (*grpc.ClientConn, error) {
	return grpc.NewClient(p.Endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
}

// awaitViews waits until every view has reached the current revision.
func (h *recording) awaitViews(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	conn, err := dialHistory(h.process)
	if err != nil {
		return err
	}
	defer conn.Close()
	resp, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
	if err != nil {
		return err
	}
	watching, stop := context.WithCancel(ctx)
	var watchers errgroup.Group
	for _, v := range h.views {
		watchers.Go(func() error { return v.Watch(watching, conn) })
	}
	for _, v := range h.views {
		err = errors.Join(err, v.Await(ctx, resp.Header.Revision))
	}
	stop()
	_ = watchers.Wait() // ignore the errors: stop() canceled the watchers
	return err
}
