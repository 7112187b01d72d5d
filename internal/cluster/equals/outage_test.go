package equals_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/sim/simdb"
)

// simulated is a database in a bubble.
type simulated struct {
	*simdb.DB
	t      *testing.T
	client simdb.Client
}

func newSimulated(t *testing.T) *simulated {
	l := bubble.Listen(t, "127.0.0.1:0")
	db := &simulated{DB: simdb.New(simdb.Options{}), t: t, client: simdb.Client{Dial: bubble.To(t, l.Addr().String())}}
	go db.Serve(l)
	t.Cleanup(func() { db.Crash() })
	return db
}

// start runs a server as the command does, until stop is called or the test ends. It returns the Process that runs at the moment.
func (db *simulated) start() (running *atomic.Pointer[server.Process], stop func()) {
	t := db.t
	opts := db.options()
	running = new(atomic.Pointer[server.Process])
	ctx, cancel := context.WithCancel(t.Context())
	var srv sync.WaitGroup
	srv.Go(func() {
		p, err := server.Open(ctx, opts, db.host())
		for p != nil {
			last := p
			if before := running.Swap(p); before != nil && !wait.Closed(before.Store().Ready()) && before.Store().Ready() != p.Store().Ready() {
				t.Error("a caller that waits for the first Process would wait for ever")
			}
			if p, err = p.Next(ctx, p.Run(ctx)); p == nil {
				err = errors.Join(err, last.Close())
			}
		}
		if err != nil && !errors.Is(err, context.Canceled) {
			t.Errorf("the server has ended: %v", err)
		}
	})
	stop = func() { cancel(); srv.Wait() }
	t.Cleanup(stop)
	return running, stop
}

func (db *simulated) options() config.Options {
	t := db.t
	opts, _, err := config.Load(config.Input{Machine: bubble.Machine(t), Args: []string{"--datastore=postgres://db/db", "--data-dir=" + t.TempDir()}})
	assert.OK(t, err)
	return opts
}

func (db *simulated) host() server.Environment {
	return server.Environment{Logger: slog.New(slog.DiscardHandler), Connect: func(ctx context.Context) (equals.Remote, error) { return db.Open(ctx, db.client) }}
}

func isReady(running *atomic.Pointer[server.Process]) bool {
	p := running.Load()
	return p != nil && wait.Closed(p.Store().Ready())
}

// serve returns a server that is ready.
func (db *simulated) serve() (_ *server.Process, stop func()) {
	running, stop := db.start()
	await.Until(db.t, "a server that is ready", func() bool { return isReady(running) })
	return running.Load(), stop
}

// The server has loaded a write, and a failover loses it before the server is ready.
func TestStartRemembersWhatItHasLoaded(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		db := newSimulated(t)
		first, stop := db.serve()
		before := db.State()
		_, err := first.Store().Data.Do(t.Context(), &pb.PutRequest{Key: []byte("lost")}, 0)
		assert.OK(t, err)
		stop()

		var running atomic.Pointer[atomic.Pointer[server.Process]]
		var failedOver atomic.Bool
		db.client.Seam = func(at simdb.Moment) {
			if r := running.Load(); at == simdb.BeforeRequest && r != nil && r.Load() != nil && !failedOver.Swap(true) {
				db.FailOver(func(simdb.State) simdb.State { return before }, false)
			}
		}
		second, _ := db.start()
		running.Store(second)
		time.Sleep(time.Minute)
		assert.Equal(t, failedOver.Load(), true)
		assert.Equal(t, isReady(second), false)
		store, err := sqllog.Open(t.Context(), sqllog.Options{Log: db.Reader(), Logger: slog.New(slog.DiscardHandler)})
		assert.OK(t, err)
		assert.Equal(t, loss.Marked(store.Index().Alarms()), 2)
	})
}

// The database goes away at each request of a start in turn, for longer than a request waits.
func TestStartOutlastsAnOutage(t *testing.T) {
	t.Parallel()
	command := func(db *simulated) { db.serve() }
	embedded := func(db *simulated) {
		in, err := server.StartInstance(db.t.Context(), db.options(), db.host())
		assert.OK(db.t, err)
		db.t.Cleanup(func() { assert.OK(db.t, in.Close()) })
	}
	for name, c := range map[string]struct {
		begin func(*simdb.DB) func()
		serve func(*simulated)
	}{"crash": {(*simdb.DB).Crash, command}, "locked table": {(*simdb.DB).LockTable, command}, "embedded": {(*simdb.DB).Crash, embedded}} {
		for nth, reached := int64(1), true; reached; nth++ {
			t.Run(fmt.Sprint(name, " at ", nth), func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					db := newSimulated(t)
					var requests atomic.Int64
					db.client.Seam = func(at simdb.Moment) {
						if at == simdb.BeforeRequest && requests.Add(1) == nth {
							time.AfterFunc(20*time.Second, c.begin(db.DB))
						}
					}
					reached = false
					c.serve(db)
					reached = requests.Swap(nth) >= nth
					time.Sleep(20 * time.Second)
				})
			})
		}
	}
}

// The stop comes when an outage has ended one attempt, and before the next attempt begins.
func TestStopBetweenTwoAttemptsIsClean(t *testing.T) {
	t.Parallel()
	for name, begin := range map[string]func(*simdb.DB) func(){"crash": (*simdb.DB).Crash, "locked table": (*simdb.DB).LockTable} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				db := newSimulated(t)
				ctx, stop := context.WithCancel(t.Context())
				defer stop()
				p, err := server.Open(ctx, db.options(), db.host())
				assert.OK(t, err)
				end := begin(db.DB)
				ended := p.Run(ctx)
				end()
				if ended == nil {
					t.Error("the outage has not ended the attempt")
				}
				stop()
				next, err := p.Next(ctx, ended)
				assert.OK(t, errors.Join(err, p.Close()))
				assert.Equal(t, next, nil)
			})
		})
	}
}
