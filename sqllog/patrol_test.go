package sqllog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

const week = 7 * 24 * time.Hour

// patrolled is a log that counts what the patrol does. It passes one entry at a time, as a driver does with large values.
type patrolled struct {
	drivers.Log
	uncached, scans atomic.Int64
	slowest         atomic.Int64 // the longest time that a callback has taken
	away            atomic.Bool  // all scans fail
	belowTail       error        // what a scan gets that begins with the first entry
	badSector       atomic.Int64 // a position whose scan fails with an error other than ErrCorrupt
}

func (l *patrolled) option(o *Options) { l.Log, o.Log = o.Log, l }

func (l *patrolled) Uncache() error { l.uncached.Add(1); return nil }

func (l *patrolled) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	l.scans.Add(1)
	if l.belowTail != nil && opts.After == 0 {
		return l.belowTail
	}
	if bad := l.badSector.Load(); l.away.Load() || opts.After < bad && bad <= opts.UpTo {
		return errors.New("input/output error")
	}
	return l.Log.Scan(ctx, opts, func(entries []drivers.Entry) error {
		for i := range entries {
			began := time.Now()
			err := fn(entries[i : i+1])
			l.slowest.Store(max(l.slowest.Load(), int64(time.Since(began))))
			if err != nil {
				return err
			}
		}
		return nil
	})
}

func (s *server) patrol(interval time.Duration) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = s.Patrol(ctx, interval) })
	stop = func() { cancel(); running.Wait() }
	s.t.Cleanup(stop)
	return stop
}

func (s *server) putMany(n, size int) {
	for i := range n {
		s.must(put(fmt.Sprint("k", i), strings.Repeat("v", size)))
	}
}

func (s *server) wantListed(positions ...int64) {
	s.t.Helper()
	if got := s.damages.list.Positions(); !slices.Equal(got, positions) {
		s.t.Errorf("the positions %v are listed, want %v", got, positions)
	}
}

func elapse(d time.Duration) { time.Sleep(d); synctest.Wait() }

// A round finds every damaged entry. The cache has all values, so the patrol must bypass it.
func TestPatrolFindsDamage(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var log patrolled
		var logged journal
		s := start(t, memory.NewDatabase(), log.option, logged.option)
		s.putMany(100, 10)
		s.must(put("k0", "new"))
		for position, d := range map[int64]memory.Damage{1: memory.BadValue, 30: memory.BadMeta, 31: memory.BadMeta, 32: memory.BadValue, 101: memory.BadValue} {
			s.mem.Damage(position, d)
		}
		log.badSector.Store(60)
		s.patrol(week)
		elapse(patrolDelay - time.Second)
		s.wantListed()
		elapse(time.Hour)
		s.wantListed(1, 30, 31, 32, 60, 101)
		if logged.count("key=k0 revision=2 current=false") != 1 || logged.count("key=k0 revision=102 current=true") != 1 {
			t.Errorf("want one line for each version of k0:\n%s", &logged.text)
		}
		if got := s.DamageStats(); got.Found != 6 || got.LastRound == 0 || got.Interval != week || log.uncached.Load() != 1 {
			t.Errorf("got %+v after %d calls of Uncache", got, log.uncached.Load())
		}

		for _, position := range []int64{30, 31, 32, 101} {
			s.mem.Damage(position, memory.Sound)
		}
		log.badSector.Store(0)
		s.must(&pb.CompactionRequest{Revision: 102})
		if _, err := s.Prune(t.Context(), func(context.Context) error { return nil }); err != nil {
			t.Fatal(err)
		}
		elapse(3 * recheckEvery)
		s.wantListed()

		scans := log.scans.Load()
		elapse(week - 2*time.Hour)
		if n := log.scans.Load() - scans; n != 0 {
			t.Errorf("%d scans between the rounds", n)
		}
		s.mem.Damage(50, memory.BadValue)
		elapse(2 * time.Hour)
		s.wantListed(50)
	})
}

func TestPatrolPace(t *testing.T) {
	for _, c := range []struct{ interval, least, most time.Duration }{{week, 19 * time.Second, 21 * time.Second}, {10 * time.Second, 7 * time.Second, 10 * time.Second}} {
		simtime.Test(t, func(t *testing.T) {
			var log patrolled
			s := start(t, memory.NewDatabase(), log.option)
			s.putMany(80, 256<<10)
			began := time.Now()
			if err := s.round(t.Context(), c.interval); err != nil {
				t.Fatal(err)
			}
			if took := time.Since(began); took < c.least || took > c.most {
				t.Errorf("with the interval %v, 20 MiB took %v", c.interval, took)
			}
			if d := time.Duration(log.slowest.Load()); d > 0 {
				t.Errorf("the patrol has paused for %v within a scan", d)
			}
		})
	}
}

// Short runs together read every entry. Each run reads at least an eighth of the store, so it misses an entry 400 times
// with a chance below 1e-23.
func TestPatrolWithRestarts(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := start(t, memory.NewDatabase(), new(patrolled).option)
		s.putMany(8, 1<<20)
		for position := range int64(8) {
			s.mem.Damage(position+1, memory.BadValue)
			for i := 0; i < 400 && s.DamageStats().Found == position; i++ {
				stop := s.patrol(week)
				elapse(patrolDelay + time.Second/2)
				stop()
			}
			s.mem.Damage(position+1, memory.Sound)
		}
		if got := s.DamageStats(); got.Found != 8 || got.LastRound != 0 {
			t.Errorf("got %+v, want all entries found without a complete round", got)
		}
	})
}

type keeperIf struct{ atomic.Bool }

func (k *keeperIf) Keeper() bool                       { return k.Load() }
func (*keeperIf) Reached(context.Context, int64) error { return nil }

// Only the keeper patrols, and it does not take a database that is away for damage.
func TestPatrolOnSharedLog(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var log patrolled
		var keeper keeperIf
		s := startDamaged(t, start, log.option, func(o *Options) { o.Peers = &keeper })
		s.patrol(week)
		elapse(time.Hour)
		if got := s.DamageStats(); got.Interval != 0 || log.scans.Load() != 0 {
			t.Errorf("got %+v and %d scans on a server that is not the keeper", got, log.scans.Load())
		}
		log.away.Store(true)
		keeper.Store(true)
		elapse(time.Hour)
		if got := s.DamageStats(); got.Found != 0 || got.LastRound != 0 {
			t.Errorf("got %+v while the database is away", got)
		}
		log.away.Store(false)
		elapse(2 * recheckEvery)
		s.wantListed(2)
	})
}

func TestPatrolOff(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := startDamaged(t, start)
		s.patrol(0)
		elapse(2 * week)
		s.wantListed()
		if err := s.takeSnapshot().err; err == nil {
			t.Fatal("the snapshot has missed the damage")
		}
		s.wantListed(2)
		s.mem.Damage(2, memory.Sound)
		elapse(2 * recheckEvery)
		s.wantListed()
	})
}

// A member has the end of its log in memory. So that end stays readable while its database is closed or away.
func TestAbsentDatabaseIsNoDamage(t *testing.T) {
	for _, absent := range []error{drivers.ErrClosed, &damage.ReadError{Cause: errors.New("input/output error"), Whole: true}} {
		simtime.Test(t, func(t *testing.T) {
			var log patrolled
			s := start(t, memory.NewDatabase(), log.option)
			s.putMany(5, 10)
			log.belowTail = absent
			s.patrol(week)
			elapse(time.Hour)
			if _, err := s.Examine(t.Context(), 1); !errors.Is(err, absent) {
				t.Errorf("Examine returns %v, want %v", err, absent)
			}
			s.wantListed()
		})
	}
}
