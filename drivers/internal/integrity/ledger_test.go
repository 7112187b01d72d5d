package integrity

import (
	"errors"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
)

// table stands for a driver's table of pages.
type table map[int64][]byte

func (tb table) store(pages []LedgerPage) {
	for _, p := range pages {
		if tb[p.Number] = p.Data; p.Data == nil {
			delete(tb, p.Number)
		}
	}
}

func (tb table) decode(t *testing.T, mark int64, numbers []int64) *Ledger {
	t.Helper()
	var pages []LedgerPage
	for _, n := range numbers {
		if tb[n] != nil {
			pages = append(pages, LedgerPage{n, tb[n]})
		}
	}
	l, err := DecodeLedger(mark, pages)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// TestAgainstSet scrubs at random. The ledger in memory, the stored pages, and a change of the touched pages alone must all agree
// with a plain set.
func TestAgainstSet(t *testing.T) {
	const end = 5 * LedgerSpan
	for seed := range uint64(8) {
		r := rand.New(rand.NewPCG(seed, 0))
		gone, stored, l := make([]bool, end+1), table{}, new(Ledger)
		for round := range int64(20) {
			var positions []int64
			from, density := 1+r.Int64N((round+1)*end/20), []float64{0.001, 0.5, 1}[r.IntN(3)]
			if round%4 == 0 {
				from = max(from/LedgerSpan*LedgerSpan-r.Int64N(2), 1)
			}
			for p := from; p < min(from+[]int64{1, 100, 2 * LedgerSpan}[round%3], end); p++ {
				if r.Float64() < density {
					positions, gone[p] = append(positions, p), true
				}
			}
			part := stored.decode(t, l.Mark(), Touched(l.Mark(), positions))
			partNow, partChanged := part.Without(positions)
			now, changed := l.Without(positions)
			if !reflect.DeepEqual(changed, partChanged) || now.Digest()-l.Digest() != partNow.Digest()-part.Digest() {
				t.Fatalf("seed %d, round %d: the touched pages alone give another change", seed, round)
			}
			stored.store(changed)
			l = now
			var b LedgerBuilder
			for p, last := int64(1), int64(0); p <= end; p++ {
				if l.Has(p) == gone[p] || !gone[p] && l.Next(last) != p {
					t.Fatalf("seed %d, round %d: position %d: has %v, next after %d is %d", seed, round, p, l.Has(p), last, l.Next(last))
				}
				if !gone[p] {
					b.Add(p)
					last = p
				}
			}
			for name, other := range map[string]*Ledger{"built": b.Ledger(l.Mark()), "stored": stored.decode(t, l.Mark(), slices.Sorted(maps.Keys(stored)))} {
				if other.Digest() != l.Digest() || !reflect.DeepEqual(other.Pages(), l.Pages()) {
					t.Fatalf("seed %d, round %d: the %s ledger differs", seed, round, name)
				}
			}
		}
	}
}

func TestDamagedPages(t *testing.T) {
	l, pages := new(Ledger).Without([]int64{3, 7, 8, LedgerSpan + 9})
	refused := func(what string, mark int64, pages ...LedgerPage) {
		t.Helper()
		if _, err := DecodeLedger(mark, pages); !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("%s: got %v, want ErrCorrupt", what, err)
		}
	}
	for bit := range 8 * len(pages[0].Data) {
		data := slices.Clone(pages[0].Data)
		data[bit/8] ^= 1 << (bit % 8)
		refused("a flipped bit", l.Mark(), LedgerPage{0, data})
	}
	refused("another number", l.Mark(), LedgerPage{0, pages[1].Data})
	refused("another order", l.Mark(), pages[1], pages[0])
	refused("a lower mark", LedgerSpan+7, pages...)
	refused("no data", l.Mark(), LedgerPage{})
	if part, err := DecodeLedger(l.Mark(), pages[1:]); err != nil || part.Digest() == l.Digest() {
		t.Errorf("a lost page leaves the digest as it is, or: %v", err)
	}
}
