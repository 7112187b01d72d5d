package sqllog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// limitAt adds a hold whose limit is *position.
func (s *server) limitAt(name string, position *int64) {
	s.scrubber.holds = append(s.scrubber.holds, hold{name: name, limit: func() int64 { return *position }, warning: name + " was overruled"})
}

// overwrite puts one key n times and compacts. In a new log, the entry at each position below n is superseded by the next entry.
func (s *server) overwrite(n int) {
	for i := range n {
		s.must(put("k", fmt.Sprint(i)))
	}
	s.must(&pb.CompactionRequest{Revision: s.Index().Rev})
}

// TestLowestLimitHolds: a hold with a limit is all it takes to keep entries, and to have them scrubbed later.
func TestLowestLimitHolds(t *testing.T) {
	s := start(t, memory.NewDatabase())
	var a, b int64
	s.limitAt("a", &a)
	s.limitAt("b", &b)
	s.overwrite(10)
	s.prune()
	if versions, _ := s.Index().Versions(); versions != 1 || s.RetentionStats().Entries != 9 {
		t.Errorf("the index has %d versions and %d entries are retained, want 1 and 9", versions, s.RetentionStats().Entries)
	}
	for _, step := range []struct {
		a, b     int64
		due      bool
		scrubbed int64
	}{
		{0, 8, false, 0},
		{4, 8, true, 3},
		{9, 4, false, 3},
		{9, 6, true, 5},
		{math.MaxInt64, math.MaxInt64, true, 9},
	} {
		a, b = step.a, step.b
		due := s.Due(t.Context())
		s.prune()
		if got := s.mem.Bounds().Scrubbed; due != step.due || got != step.scrubbed {
			t.Errorf("limits %d and %d: due %v, scrubbed up to %d, want %v and %d", a, b, due, got, step.due, step.scrubbed)
		}
	}
}

// TestPressureOverrulesLimits: near the quota the bound passes the limits, and the log names only the holds that lost entries.
func TestPressureOverrulesLimits(t *testing.T) {
	var logged strings.Builder
	pressed := false
	s := start(t, memory.NewDatabase(), func(o *Options) {
		o.Logger = slog.New(slog.NewTextHandler(&logged, nil))
		o.Pressed = func(context.Context, func() (int64, int64)) bool { return pressed }
	})
	low, high := int64(0), int64(30)
	s.limitAt("low", &low)
	s.limitAt("high", &high)
	s.overwrite(41)
	if n := s.prune(); n != 0 || strings.Contains(logged.String(), "overruled") {
		t.Fatalf("without pressure %d entries were scrubbed; log:\n%s", n, &logged)
	}
	pressed = true
	if n := s.prune(); n < 9 || n > 11 {
		t.Errorf("%d of 40 entries were scrubbed, want about a quarter", n)
	}
	if got := logged.String(); !strings.Contains(got, "low was overruled") || strings.Contains(got, "high was overruled") {
		t.Errorf("want a warning about the low hold only, got:\n%s", got)
	}
}

// TestWaitingForHolds: the scrub waits in order, goes on to the next hold if one gives up, and waits maxHoldWait in total.
func TestWaitingForHolds(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := start(t, memory.NewDatabase())
		var asked []string
		add := func(name string, wait func(context.Context) error) {
			s.scrubber.holds = append(s.scrubber.holds, hold{name: name, wait: func(ctx context.Context) error {
				if asked = append(asked, name); s.mem.Bounds().Scrubbed > 0 {
					t.Errorf("the scrub did not wait for %s", name)
				}
				return wait(ctx)
			}})
		}
		add("gives up", func(context.Context) error { time.Sleep(maxHoldWait / 2); return errors.New("no answer") })
		add("hangs", func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() })
		add("too late", func(context.Context) error { return nil })
		s.overwrite(3)

		ctx, cancel := context.WithTimeout(t.Context(), maxHoldWait-time.Second)
		defer cancel()
		if n, err := s.Prune(ctx, func(context.Context) error { return nil }); n != 0 || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a Prune that ended while it waited: got %d, %v, want 0 and the context's error", n, err)
		}
		asked = nil
		began := time.Now()
		if n, took := s.prune(), time.Since(began); n != 2 || took != maxHoldWait {
			t.Errorf("scrubbed %d entries after %v, want 2 after %v", n, took, maxHoldWait)
		}
		if want := []string{"gives up", "hangs"}; !slices.Equal(asked, want) {
			t.Errorf("waited for %q, want %q", asked, want)
		}
	})
}

// TestReaderHoldsScrub: a value stays in the log until a read that began before the compaction has fetched it.
func TestReaderHoldsScrub(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := start(t, memory.NewDatabase(), func(o *Options) { o.CacheBytes = 1 })
		s.must(put("k", "old"))
		release := make(chan struct{})
		s.log.Inject(memory.OpValues, memory.Fault{Hold: release})
		read, removed := make(chan string, 1), make(chan int, 1)
		go func() { read <- s.get("k") }()
		synctest.Wait()
		s.overwrite(1)
		go func() { removed <- s.prune() }()
		synctest.Wait()
		close(release)
		if value, n := <-read, <-removed; value != "old" || n != 1 {
			t.Errorf("read %q and scrubbed %d entries, want %q and 1", value, n, "old")
		}
	})
}
