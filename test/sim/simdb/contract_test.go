package simdb

import (
	"context"
	"crypto/rand"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/drivertest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/sim/simnet"
)

// rig is a database on a network of its own.
type rig struct {
	*DB
	net  *simnet.Net
	next atomic.Int64 // the Outcome of the next write
}

func newRig(t *testing.T, poll time.Duration) *rig {
	r := &rig{net: simnet.New(1)}
	r.DB = New(Options{Poll: poll, OnCommit: func(Write) Outcome { return Outcome(r.next.Swap(int64(Answered))) }})
	l, err := r.net.Host("db").Start().Listen(t.Context(), nil, "tcp", ":5432")
	assert.OK(t, err)
	t.Cleanup(func() {
		l.Close()
		r.Crash()
	})
	go r.Serve(l)
	return r
}

func (r *rig) open() (*Log, error) {
	client := r.net.Host("client").Start()
	return r.Open(context.Background(), Client{Dial: func(ctx context.Context) (net.Conn, error) { return client.Connect(ctx, "db:5432") }})
}

func harness(prepare func(*rig)) drivertest.RemoteHarness {
	var rigs sync.Map // by place, and by DB
	of := func(place any) *rig {
		r, _ := rigs.Load(place)
		return r.(*rig)
	}
	return drivertest.RemoteHarness{
		Harness: drivertest.Harness{
			Shared: true,
			New: func(t *testing.T) string {
				r := newRig(t, 20*time.Millisecond)
				prepare(r)
				place := rand.Text()
				rigs.Store(place, r)
				rigs.Store(r.DB, r)
				return place
			},
			Open: func(place string) (drivertest.Log, error) { return of(place).open() },
			Doubt: func(_ *testing.T, l drivertest.Log, d drivertest.Doubt) {
				of(l.(*Log).db).next.Store(int64(map[bool]Outcome{false: BrokenBefore, true: BrokenAfter}[d.Done]))
			},
		},
		Fork: func(_ *testing.T, place string) func() {
			standby := of(place).State()
			return func() { of(place).FailOver(func(State) State { return standby }, false) }
		},
	}
}

func TestContract(t *testing.T) {
	t.Parallel()
	h := harness(func(*rig) {})
	drivertest.Run(t, h.Harness)
	drivertest.RunRemote(t, h)
}

func TestContractWithoutNotifications(t *testing.T) {
	t.Parallel()
	drivertest.Run(t, harness(func(r *rig) { r.LoseNotifications() }).Harness)
}

// The network holds an append back until its Log has given it up. It may land before the next ReadIndex, but never after it.
func TestLateAppend(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		r := newRig(t, 0)
		l, err := r.open()
		assert.OK(t, err)
		defer l.Close()
		other := r.net.Host("other").Start()
		heal := r.net.Cut(r.net.Host("client"), r.net.Host("db"))
		batch := &drivers.Batch{ID: drivers.BatchID{1}, Entries: []drivers.Entry{{Meta: []byte("m")}}}
		assert.Fails(t, l.Append(t.Context(), drivers.End{}, batch), drivers.ErrUncertain.Error())

		l.client.Dial = func(ctx context.Context) (net.Conn, error) { return other.Connect(ctx, "db:5432") }
		_, err = l.ReadIndex(t.Context())
		assert.OK(t, err)
		heal()
		time.Sleep(time.Second)
		r.locked(func() { assert.Equal(t, len(r.requests), 0) }) // it has arrived
		bounds, err := l.ReadIndex(t.Context())
		assert.OK(t, err)
		assert.Equal(t, bounds, drivers.Bounds{})
	})
}
