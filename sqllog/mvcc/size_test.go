package mvcc

import (
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
)

func TestWantedSize(t *testing.T) {
	ix, loaded := NewIndex(), NewIndex().Edit(false)
	var entries []drivers.Entry
	for i, step := range []struct {
		request any
		want    WantedSize
		writes  int
	}{
		{&Resize{Members: 5}, WantedSize{}, 0},
		{&WantedSize{}, WantedSize{}, 0},
		{&WantedSize{Founding: true}, WantedSize{}, 0},
		{&WantedSize{Members: 3, Founding: true}, WantedSize{3, true}, 1},
		{&WantedSize{Members: 1}, WantedSize{3, true}, 0},
		{&Resize{Members: 5}, WantedSize{5, true}, 1},
		{&Resize{Founded: true}, WantedSize{5, false}, 1},
		{&Resize{Members: 5}, WantedSize{5, false}, 0},
		{&Resize{Members: 1}, WantedSize{1, false}, 1},
	} {
		b, results := Evaluate(ix, Env{}, []any{step.request})
		written := slices.Clone(b.Entries())
		for j := range written {
			written[j].Position = int64(len(entries) + j + 1)
		}
		entries = append(entries, written...)
		ix = b.Index(drivers.End{Position: int64(len(entries))})
		if results[0].Err != nil || ix.WantedSize() != step.want || len(written) != step.writes {
			t.Fatalf("step %d: got %+v, %d entries, %v; want %+v and %d entries", i, ix.WantedSize(), len(written), results[0].Err, step.want, step.writes)
		}
	}
	// The encoding is stored. Its kind is one that the released versions can read.
	if e := entries[0]; e.Kind != 7 || string(e.Meta) != "\x03\x03\x01" {
		t.Errorf("the first entry has kind %d and meta %x", e.Kind, e.Meta)
	}
	if err := loaded.Load(entries); err != nil {
		t.Fatal(err)
	}
	if got := loaded.Index(ix.End).WantedSize(); got != ix.WantedSize() {
		t.Errorf("loaded %+v, want %+v", got, ix.WantedSize())
	}
	if got := Positions(loaded.TakeGarbage()); !slices.Equal(slices.Sorted(slices.Values(got)), []int64{1, 2, 3}) {
		t.Errorf("got garbage %v, want all entries but the last", got)
	}
}
