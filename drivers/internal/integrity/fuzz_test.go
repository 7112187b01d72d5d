package integrity

import (
	"encoding/binary"
	"errors"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
)

// FuzzPage gives a page the right hash. If the page is accepted, its positions must build the same ledger again.
func FuzzPage(f *testing.F) {
	var b LedgerBuilder
	for _, p := range []int64{1, 2, 3, 9, 200, 201, LedgerSpan - 1, LedgerSpan, LedgerSpan + 7} {
		b.Add(p)
	}
	for _, p := range b.Ledger(2 * LedgerSpan).Pages() {
		f.Add(int64(2*LedgerSpan), p.Number, p.Data[:len(p.Data)-hashBytes])
	}
	f.Fuzz(func(t *testing.T, mark, number int64, body []byte) {
		l, err := DecodeLedger(mark, []LedgerPage{{number, binary.BigEndian.AppendUint64(slices.Clip(body), hashOf(number, body))}})
		if err != nil {
			if !errors.Is(err, drivers.ErrCorrupt) {
				t.Error(err)
			}
			return
		}
		var again LedgerBuilder
		for p, last := l.Next(0), int64(0); p <= mark && last < mark; p, last = l.Next(p), p {
			if p <= last || p/LedgerSpan != number || !l.Has(p) {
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
