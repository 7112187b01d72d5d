package mvcc

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/testseed"
)

// The tests of the model also compare a Loader with a Builder (testLog.load).

func TestPileSorts(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.Value(), 0))
	parts := []string{"\x00", "\x08", "\xff", "a", "\x00\x00\x00\x00\x00\x00", "/registry/pods"}
	var p pile
	var changes []Event
	for range 20_000 {
		key := ""
		for range r.IntN(7) {
			key += parts[r.IntN(len(parts))]
		}
		if r.IntN(2000) == 0 {
			key = strings.Repeat("k", maxPileBlock) + key
		}
		v := Version{Main: r.Int64(), Sub: r.Int32(), Size: r.Int32(), Create: r.Int64(), Count: r.Int64(), Lease: -r.Int64(), Position: r.Int64()}
		p.add(key, &v)
		changes = append(changes, Event{Key: key, Version: v})
	}
	p.sort()
	slices.SortStableFunc(changes, func(a, b Event) int { return strings.Compare(a.Key, b.Key) })
	for i, want := range changes {
		if key, v := p.next(); key != want.Key || v != want.Version {
			t.Fatalf("change %d is %.80q %+v, want %.80q %+v", i, key, v, want.Key, want.Version)
		}
	}
	if key, _ := p.next(); key != "" {
		t.Errorf("%.80q is left", key)
	}
}

func TestWrittenTreeCanBeChanged(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.Value(), 0))
	for _, size := range []int{0, 1, maxItems, maxItems + 1, maxItems * maxItems, maxItems*maxItems + 1, 3000} {
		var w treeWriter[heavy]
		want := map[string]heavy{}
		for i := range size {
			key := fmt.Sprintf("%05d", 2*i)
			want[key] = heavy(i % 2)
			w.add(splitKey{rest: key}, want[key])
		}
		written := w.tree()
		changed, o, now := written, new(owner), maps.Clone(want)
		for range 3 * size {
			if key := fmt.Sprintf("%05d", r.IntN(2*size)); r.IntN(3) == 0 {
				changed = changed.set(o, key, 1)
				now[key] = 1
			} else {
				changed = changed.del(o, key)
				delete(now, key)
			}
		}
		checkTree(t, r, written, want)
		checkTree(t, r, changed, now)
	}
}
