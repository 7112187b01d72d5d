package destination

import (
	"context"
	"errors"
	"io/fs"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func objectNames(t *testing.T, place Target, prefix string) (names []string, err error) {
	err = ListObjects(t.Context(), place, prefix, func(name string, _ int64) { names = append(names, name) })
	return names, err
}

func wantObjects(t *testing.T, place Target, prefix string, want ...string) {
	t.Helper()
	if got, err := objectNames(t, place, prefix); err != nil || !slices.Equal(got, want) {
		t.Errorf("under %q are %q, with error %v; want %q", prefix, got, err, want)
	}
}

// testObjects checks the contract on an empty place.
func testObjects(t *testing.T, place Target) {
	ctx := t.Context()
	wantObjects(t, place, "c/")
	large := strings.Repeat("0123456789", chunk/4)
	content := map[string]string{"c/a/b/1": "0123456789", "c/a/empty": "", "c/large": large, "cc/1": "x"}
	for name, data := range content {
		assert.OK(t, place.PutObject(ctx, name, []byte(data)))
	}
	wantObjects(t, place, "c/", "c/a/b/1", "c/a/empty", "c/large")
	wantObjects(t, place, "c/a/b/", "c/a/b/1")
	wantObjects(t, place, "c/l", "c/large")
	assert.OK(t, ListObjects(ctx, place, "", func(name string, size int64) {
		if size != int64(len(content[name])) {
			t.Errorf("%s is listed with %d bytes", name, size)
		}
	}))
	for _, c := range []struct {
		name           string
		offset, length int64
		want           string
	}{
		{"c/a/b/1", 0, 1, "0"}, {"c/a/b/1", 2, 3, "234"}, {"c/a/b/1", 8, 5, "89"}, {"c/a/b/1", 10, 5, ""}, {"c/a/b/1", 99, 5, ""},
		{"c/a/b/1", 3, 0, ""}, {"c/a/empty", 0, 5, ""}, {"c/large", 7, math.MaxInt64, large[7:]},
	} {
		if got, err := place.ReadObject(ctx, c.name, c.offset, c.length); err != nil || string(got) != c.want {
			t.Errorf("%s, %d bytes at %d: got %.20q and error %v, want %.20q", c.name, c.length, c.offset, got, err, c.want)
		}
	}
	if _, err := place.ReadObject(ctx, "c/a/b/1", -1, 1); err == nil {
		t.Error("a negative offset was taken")
	}
	for _, name := range []string{"", "../out", "/root", "c//1"} {
		if place.PutObject(ctx, name, nil) == nil || place.RemoveObject(ctx, name) == nil {
			t.Errorf("the name %q was taken", name)
		}
	}
	for name := range content {
		assert.OK(t, place.RemoveObject(ctx, name))
		assert.OK(t, place.RemoveObject(ctx, name))
		if _, err := place.ReadObject(ctx, name, 0, 1); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("reading a removed object: got %v, want fs.ErrNotExist", err)
		}
	}
	wantObjects(t, place, "")
}

// TestGuarded has calls that ignore their context, as a file system does that hangs.
func TestGuarded(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		running, release := make(calls, maxCalls), make(chan struct{})
		var began atomic.Int64
		var all sync.WaitGroup
		for range 2 * maxCalls {
			all.Go(func() {
				_, err := guarded(t.Context(), running, func(context.Context, *Watchdog) (any, error) {
					began.Add(1)
					<-release
					return nil, nil
				})
				if !errors.Is(err, ErrStalled) {
					t.Errorf("got %v, want ErrStalled", err)
				}
			})
		}
		all.Wait()
		if began.Load() != maxCalls {
			t.Errorf("%d calls hang, want %d", began.Load(), maxCalls)
		}
		close(release)
		got, err := guarded(t.Context(), running, func(_ context.Context, p *Watchdog) (int, error) {
			for range 10 {
				time.Sleep(objectStall / 2)
				p.Beat()
			}
			return 7, nil
		})
		if got != 7 || err != nil {
			t.Errorf("a slow call returned %d, %v; want its result", got, err)
		}
	})
}
