package equals_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/equals"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/server/config"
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

// serve runs a server until the test ends, as the command does. It returns once the server is ready.
func (db *simulated) serve() *process.Process {
	t := db.t
	opts, _, err := config.Load(config.Input{Machine: bubble.Machine(t), Args: []string{"--datastore=postgres://db/db", "--data-dir=" + t.TempDir()}})
	assert.OK(t, err)
	host := process.Host{Logger: slog.New(slog.DiscardHandler), Connect: func(ctx context.Context) (equals.Remote, error) {
		return db.Open(ctx, db.client)
	}}
	var running atomic.Pointer[process.Process]
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		p, err := process.Open(t.Context(), opts, host)
		for p != nil {
			last := p
			running.Store(p)
			if p, err = p.Next(t.Context(), p.Run(t.Context())); p == nil {
				err = errors.Join(err, last.Close())
			}
		}
		if err != nil {
			t.Errorf("the server has ended: %v", err)
		}
	}()
	t.Cleanup(func() { <-ended })
	await.Until(t, "a server that is ready", func() bool {
		p := running.Load()
		return p != nil && wait.Closed(p.Store().Ready())
	})
	return running.Load()
}

// The database goes away at each request of a start in turn, for longer than a request waits.
func TestStartOutlastsAnOutage(t *testing.T) {
	t.Parallel()
	for name, begin := range map[string]func(*simdb.DB) func(){"crash": (*simdb.DB).Crash, "locked table": (*simdb.DB).LockTable} {
		for nth, reached := int64(1), true; reached; nth++ {
			t.Run(fmt.Sprint(name, " at ", nth), func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					db := newSimulated(t)
					var requests atomic.Int64
					db.client.Seam = func(at simdb.Moment) {
						if at == simdb.BeforeRequest && requests.Add(1) == nth {
							time.AfterFunc(20*time.Second, begin(db.DB))
						}
					}
					reached = false
					db.serve()
					reached = requests.Swap(nth) >= nth
					time.Sleep(20 * time.Second)
				})
			})
		}
	}
}

// An older server would show all keys to everybody. It must count from its first announcement on.
func TestOlderServerCountsAtOnce(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		db := newSimulated(t)
		group := db.serve().Store().Group
		log, err := db.Open(t.Context(), db.client)
		assert.OK(t, err)
		defer log.Close()
		_, err = log.Announce(t.Context(), drivers.Server{ID: 0xabc, Instance: drivers.BatchID{1}})
		assert.OK(t, err)
		old, err := group.WithoutAuth(t.Context())
		assert.OK(t, err)
		assert.Equal(t, fmt.Sprint(old), "[server abc]")
	})
}
