package shared

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// TestFar injects faults while several batches are in flight to a distant database. Server 0 is busy, and server 1 writes now and then.
// The seed also selects the distance and the size of pgbouncer's pool.
func TestFar(t *testing.T) {
	for i := range *histories {
		s := *seed + uint64(i)
		t.Run(fmt.Sprintf("direct/%d", i), func(t *testing.T) { runFar(t, s, pg.BouncerOptions{}) })
		t.Run(fmt.Sprintf("session/%d", i), func(t *testing.T) { runFar(t, s, pg.BouncerOptions{PoolMode: "session", PoolSize: 20}) })
		t.Run(fmt.Sprintf("transaction/%d", i), func(t *testing.T) {
			runFar(t, s, pg.BouncerOptions{PoolMode: "transaction", PoolSize: []int{1, 2, 5}[s%3]})
		})
	}
}

// runFar records and checks one history. Without a pool mode there is no pgbouncer. Behind pgbouncer, appends must not overlap.
func runFar(t *testing.T, seed uint64, pool pg.BouncerOptions) {
	deployed := &deployment{database: pg.Run(t, pg.Options{Durable: true})}
	var target pg.Target = deployed.database
	if pool.PoolMode != "" {
		bouncer, err := pg.StartBouncer(t.Context(), deployed.database, pool)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = bouncer.Close() })
		target = bouncer
	}
	delay := time.Duration(5+seed%4) * time.Millisecond
	t.Logf("-seed=%d: a round trip of %v, a pool of %d", seed, 2*delay, pool.PoolSize)
	deployed.startServers(t, 2, target, delay)
	d := newDrill(t, deployed, seed)
	defer d.stop()
	faults := farFaults()
	d.rng.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })
	inject := d.breakOverlap
	if pool.PoolMode != "" {
		inject = d.breakSingle
	}
	stop := d.unevenLoad()
	for n, f := range next(&faults, (*rounds+1)/2) {
		if err := inject(f); err != nil {
			t.Errorf("-seed=%d, round %d, %s: %v", seed, n, f.name, err)
			break
		}
	}
	if !t.Failed() {
		await.Until(t, "enough requests", func() bool { return len(d.recorder.Ops()) > 3*minAnswers })
	}
	stop()
	if err := errors.Join(d.finish(), d.checkCounts(1)); err != nil {
		t.Errorf("-seed=%d: %v", seed, err)
	}
	d.report()
}

func farFaults() []fault {
	cutAt := func(when pg.Moment) func(context.Context, *drill) error {
		return func(ctx context.Context, d *drill) error {
			// The pattern is in the INSERT of an append. "commit" would already match its BEGIN.
			select {
			case <-d.proxies[0].CutAt("with ordinality", when):
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
	return []fault{
		{"a cut before an append", cutAt(pg.BeforeRequest)},
		{"a cut after a commit", cutAt(pg.BeforeAnswer)},
		{"all connections are cut", func(_ context.Context, d *drill) error {
			d.proxies[0].Cut()
			return nil
		}},
		{"kill -9 of the database", func(ctx context.Context, d *drill) error {
			return errors.Join(d.database.Kill(), d.database.Restart(ctx))
		}},
		{"all backends are terminated", func(ctx context.Context, d *drill) error {
			_, err := d.database.TerminateBackends(ctx)
			return err
		}},
	}
}

// unevenLoad starts many clients of server 0, and a slow one of server 1.
func (d *drill) unevenLoad() (stop func()) {
	var all sync.WaitGroup
	stopped := make(chan struct{})
	for i, load := range []*history.Load{{Clients: clients, Pause: pause, CompactTo: d.compactTo}, {Clients: 1, Pause: 30 * pause}} {
		load.Seed, load.Round, load.Keys, load.Patience = d.seed, i, keys, requestTimeout
		load.Stop, load.Persistent, load.Recorder = stopped, true, d.recorder
		all.Go(func() { load.Run(d.t.Context(), []grpc.ClientConnInterface{d.conns[i]}, -1, nil) })
	}
	return func() {
		close(stopped)
		all.Wait()
	}
}

// breakSingle injects a fault, which must not meet overlapping appends.
func (d *drill) breakSingle(f fault) error {
	ctx, cancel := context.WithTimeout(d.t.Context(), await.Limit)
	defer cancel()
	time.Sleep(d.randomMillis(50, 300))
	err := errors.Join(f.inject(ctx, d), d.awaitRecovery())
	if open, broken := d.proxies[0].Overlaps(); open+broken > 0 {
		return errors.Join(err, errors.New("appends have overlapped behind a pooler"))
	}
	return err
}

// breakOverlap repeats a fault until it has broken a connection with several unanswered requests. Only appends overlap on a connection.
func (d *drill) breakOverlap(f fault) error {
	const attempts = 100 // on a busy machine, about one in six succeeds
	for try := 1; try <= attempts; try++ {
		met, err := d.aimAtOverlap(f)
		if err != nil {
			return fmt.Errorf("attempt %d: %w", try, err)
		}
		if met {
			d.t.Logf("%s: attempt %d has met several batches in flight", f.name, try)
			return nil
		}
	}
	return fmt.Errorf("%d attempts have not met several batches in flight", attempts)
}

// aimAtOverlap injects a fault as soon as appends overlap. They may all have their responses before it takes effect.
func (d *drill) aimAtOverlap(f fault) (met bool, err error) {
	ctx, cancel := context.WithTimeout(d.t.Context(), await.Limit)
	defer cancel()
	time.Sleep(d.randomMillis(50, 300))
	open, before := d.proxies[0].Overlaps()
	for ; open == 0 && ctx.Err() == nil; open, before = d.proxies[0].Overlaps() {
		time.Sleep(time.Millisecond)
	}
	if ctx.Err() != nil {
		return false, errors.New("the appends do not overlap")
	}
	err = errors.Join(f.inject(ctx, d), d.awaitRecovery())
	_, broken := d.proxies[0].Overlaps()
	return broken > before, err
}
