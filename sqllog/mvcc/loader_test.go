package mvcc

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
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

// randomPuts returns the entries of puts to random keys. Every tenth change is a deletion instead.
func randomPuts(r *rand.Rand, n, keys, keyBytes int) (entries []drivers.Entry) {
	for i := range int64(n) {
		key, main := fmt.Sprintf("/pods/%0*x", keyBytes, r.IntN(keys)), i+2
		e := drivers.Entry{Position: i + 1, Kind: KindPut, Meta: appendPut(nil, key, &Version{Main: main, Create: main, Count: 1, Lease: i % 3})}
		if i%10 == 0 {
			e.Kind = KindDelete
			e.Meta, _ = appendDelete(nil, main, 0, []string{key})
		}
		entries = append(entries, e)
	}
	return entries
}

// LoadLean never lets the waiting changes take much memory, however long their keys are. It builds the same index as a Builder.
func TestLoadLean(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.Value(), 0))
	testLoadLean(t, randomPuts(r, 40_000, 20_000, 500))
	testLoadLean(t, randomPuts(r, 1500, 10, 16_000))
}

func testLoadLean(t *testing.T, entries []drivers.Entry) {
	loader, builder := NewLoader(), NewIndex().Edit(false)
	for part := range slices.Chunk(entries, 100) {
		if err := errors.Join(loader.LoadLean(part), builder.Load(part)); err != nil {
			t.Fatal(err)
		}
		pending := 0
		for _, block := range loader.pending.blocks {
			pending += len(block)
		}
		if pending >= minPendingBytes {
			t.Fatalf("the pending changes take %d bytes", pending)
		}
	}
	describe := func(ix *Index) (lines []string) {
		for key, v := range ix.Puts() {
			lines = append(lines, fmt.Sprint(key, *v))
		}
		return append(lines, fmt.Sprint(ix.Rev, ix.Keys(), ix.leaseOrPlaceholder(1).KeyCount(), ix.leaseOrPlaceholder(2).KeyCount()))
	}
	if got, want := describe(loader.Finish(drivers.End{})), describe(builder.Index(drivers.End{})); !slices.Equal(got, want) {
		t.Errorf("the index has %d puts and ends with %q, want %d and %q", len(got), got[len(got)-1], len(want), want[len(want)-1])
	}
}

// Renewals of leases change no key, but a load must not keep them all.
func TestSupersededEntriesMakeADigestDue(t *testing.T) {
	loader := NewLoader()
	for position := int64(1); !loader.Due(); position++ {
		if err := loader.Load([]drivers.Entry{{Position: position, Kind: KindLease, Meta: appendInts(nil, 1, 60, 0)}}); err != nil || position > 1e6 {
			t.Fatalf("no digest is due after %d entries; the error is %v", position, err)
		}
	}
	if loader.Forget(); loader.Due() {
		t.Error("a digest is still due after Forget")
	}
}

// Each merge copies the tree, so a merge for each call would take quadratic time.
func TestLoadLeanLetsFewChangesWait(t *testing.T) {
	loader := NewLoader()
	assert.OK(t, loader.LoadLean(storeAfter(t, putValue("k", "")).log.sorted()))
	assert.Equal(t, len(loader.pending.items), 1)
}

func TestLoadedIndexDoesNotHoldOnToThePile(t *testing.T) {
	key, loader := strings.Repeat("k", maxPackedKey+1), NewLoader()
	assert.OK(t, loader.Load(storeAfter(t, putValue(key, "")).log.sorted()))
	block := loader.pending.blocks[0]
	ix := loader.Finish(drivers.End{})
	clear(block)
	assert.Equal(t, ix.Get(key, ix.Rev) != nil, true)
}
