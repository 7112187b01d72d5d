package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// TestHanging checks that a hanging Put is cancelled. If Put ignores the cancellation, no other operation may start until Put returns.
func TestHanging(t *testing.T) {
	for name, deaf := range map[string]bool{"hears": false, "deaf": true} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				free := make(chan struct{})
				var puts atomic.Int64
				f := &fake{put: func(ctx context.Context) error {
					switch n := puts.Add(1); {
					case deaf && n == 1:
						<-free
						return errors.New("too late")
					case n == 1:
						return hangs(ctx)
					}
					return nil
				}}
				b := run(t, f, func(o *Options) { o.Stall = time.Minute })
				synctest.Sleep(30 * time.Second)
				if s := b.Stats(); !s.Running || s.Failures > 0 {
					t.Errorf("unexpected stats: %+v", s)
				}
				synctest.Sleep(time.Minute)
				if s := b.Stats(); deaf && (s.Failures == 0 || puts.Load() != 1) || !deaf && s.Failures != 1 {
					t.Errorf("got stats %+v and %d puts, want a failure and no second Put while the first one runs", s, puts.Load())
				}
				if deaf {
					synctest.Sleep(time.Hour)
					b.expect(t)
					close(free)
				}
				synctest.Sleep(11 * time.Minute)
				if got := b.times(); len(got) != 1 {
					t.Errorf("got backups %q, want one", got)
				}
				b.stop()
			})
		})
	}
}

// trickling is a slow Target. It reads a fixed number of bytes every ten seconds.
type trickling struct {
	*fake
	bytes int64
}

func (s trickling) Put(ctx context.Context, b destination.Snapshot, r io.Reader) error {
	for {
		n, err := io.CopyN(io.Discard, r, s.bytes)
		if errors.Is(err, io.EOF) {
			return s.fake.Put(ctx, b, zeros(b.Size))
		}
		if err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("after %d bytes more: %w", n, ctx.Err())
		case <-time.After(10 * time.Second):
		}
	}
}

func zeros(n int64) io.Reader { return bytes.NewReader(make([]byte, n)) }

// TestSlowTransfer checks that a transfer slower than destination.MinRate is aborted, and that a transfer at destination.MinRate succeeds.
func TestSlowTransfer(t *testing.T) {
	for _, c := range []struct {
		bytes     int64 // bytes that the target reads every ten seconds
		successes uint64
	}{{100, 0}, {10 * destination.MinRate, 1}} {
		simtime.Test(t, func(t *testing.T) {
			const size = 64 << 20
			b := run(t, &fake{}, func(o *Options) {
				o.Target, o.Stall = trickling{&fake{}, c.bytes}, time.Minute
				o.Source = func(context.Context) (*Snapshot, error) {
					return &Snapshot{ReadCloser: io.NopCloser(zeros(size)), Size: size, Revision: 1}, nil
				}
			})
			synctest.Sleep(time.Minute + size/destination.MinRate*time.Second)
			if s := b.Stats(); !s.Running && c.successes == 0 || s.Failures > 0 || s.Successes != c.successes {
				t.Errorf("%d bytes in ten seconds: %+v", c.bytes, s)
			}
			synctest.Sleep(time.Minute + size/destination.MinRate*time.Second)
			if s := b.Stats(); s.Successes != c.successes || s.Failures != 1-c.successes || s.Failed != (c.successes == 0) {
				t.Errorf("%d bytes in ten seconds: %+v", c.bytes, s)
			}
			b.stop()
		})
	}
}

// TestMakeWatched checks that a hanging target is also detected without a Runner.
func TestMakeWatched(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		f := &fake{put: hangs}
		m := &Maker{Target: f, Cluster: 7, Now: time.Now}
		start := time.Now()
		if _, err := m.MakeWatched(t.Context(), snapshotOf("content", 42), 0); !errors.Is(err, destination.ErrStalled) {
			t.Errorf("got error %v, want ErrStalled", err)
		}
		if took := time.Since(start); took < destination.DefaultStall || took > destination.DefaultStall+2*destination.WatchEvery {
			t.Errorf("the abort took %v, want about DefaultStall", took)
		}
		f.put = nil
		if made, err := m.MakeWatched(t.Context(), snapshotOf("content", 42), 0); err != nil || made.Size != 7 {
			t.Errorf("MakeWatched() = %+v, %v; want a backup of 7 bytes", made, err)
		}
	})
}

// TestStopWhileHanging checks that a hanging target delays the Runner's stop by at most the grace period.
func TestStopWhileHanging(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		free := make(chan struct{})
		b := run(t, &fake{list: func(context.Context) error {
			<-free
			return nil
		}}, nil)
		synctest.Sleep(time.Second)
		start := time.Now()
		b.stop()
		if took := time.Since(start); took > destination.Grace {
			t.Errorf("the stop took %v, want at most the grace period", took)
		}
		if s := b.Stats(); s.Failures > 0 {
			t.Errorf("a stop must not count as a failure: %+v", s)
		}
		close(free)
	})
}

// TestSlowSnapshot checks that taking the snapshot has no time limit.
func TestSlowSnapshot(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := run(t, &fake{}, func(o *Options) {
			source := o.Source
			o.Source = func(ctx context.Context) (*Snapshot, error) {
				time.Sleep(time.Hour)
				return source(ctx)
			}
		})
		synctest.Sleep(time.Hour + time.Second)
		b.expect(t, "01 01:00")
		b.stop()
	})
}
