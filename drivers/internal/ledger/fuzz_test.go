package ledger

import (
	"encoding/binary"
	"errors"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
)

// FuzzPage gives a page the right hash. If the page is accepted, its positions must build the same ledger again.
func FuzzPage(f *testing.F) {
	var b Builder
	for _, p := range []int64{1, 2, 3, 9, 200, 201, Span - 1, Span, Span + 7} {
		b.Add(p)
	}
	for _, p := range b.Ledger(2 * Span).Pages() {
		f.Add(int64(2*Span), p.Number, p.Data[:len(p.Data)-hashBytes])
	}
	f.Fuzz(func(t *testing.T, mark, number int64, body []byte) {
		l, err := Decode(mark, []Page{{number, binary.BigEndian.AppendUint64(slices.Clip(body), hashOf(number, body))}})
		if err != nil {
			if !errors.Is(err, drivers.ErrCorrupt) {
				t.Error(err)
			}
			return
		}
		var again Builder
		for p, last := l.Next(0), int64(0); p <= mark && last < mark; p, last = l.Next(p), p {
			if p <= last || p/Span != number || !l.Has(p) {
				t.Fatalf("position %d follows %d on page %d", p, last, number)
			}
			again.Add(p)
		}
		// No entry has position 0, so Next skips it.
		if got := again.Ledger(mark).Digest(); got != l.Digest() && (number > 0 || l.pages[0].runs[0].first > 0) {
			t.Errorf("the digest is %x, and %x for the same positions", l.Digest(), got)
		}
	})
}
