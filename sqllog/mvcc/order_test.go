package mvcc

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/testseed"
)

func TestLogOrder(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.Value(), 0))
	for _, changes := range []int{0, 1, 20, 5000} {
		b := NewIndex().Edit(false)
		if err := b.Load(randomPuts(r, changes, changes/2+1, 1)); err != nil {
			t.Fatal(err)
		}
		ix, keyAt := b.Index(drivers.End{}), map[int64]string{}
		for key, v := range ix.Scan(Everything, ix.Rev) {
			keyAt[v.Position] = key
		}
		var got []int64
		for key, v := range ix.InLogOrder() {
			if got = append(got, v.Position); key != keyAt[v.Position] {
				t.Fatalf("position %d has the key %q, want %q", v.Position, key, keyAt[v.Position])
			}
		}
		want := slices.Sorted(maps.Keys(keyAt))
		if !slices.Equal(got, want) || !slices.Equal(ix.LivePositions(), want) {
			t.Errorf("InLogOrder yields %v, and LivePositions returns %v, want %v", got, ix.LivePositions(), want)
		}
	}
}
