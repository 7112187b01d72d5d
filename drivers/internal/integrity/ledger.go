package integrity

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/drivers"
)

// This file records which positions of a log have an entry. Above the scrub mark all do. At or below it, a scrub and damage both leave
// holes, and only the ledger can tell them apart.
//
// A ledger is stored in pages, each for LedgerSpan positions. A page without entries is not stored. So a ledger grows with the entries that
// a log keeps, and not with the log's age.
//
// A position is in the ledger exactly if it is above the mark, or in a run of its page.

// LedgerSpan is the number of positions on a page. Page n has the positions from n*Span to (n+1)*Span - 1.
const LedgerSpan = 4096

// Ledger is immutable. The zero value describes a log that was never scrubbed.
type Ledger struct {
	mark   int64
	digest uint64
	pages  []*page // by number; none is empty
}

type page struct {
	number int64
	runs   []run // they ascend, do not touch each other, and end at or below the mark
}

// run is a range of offsets on a page, with both ends.
type run struct{ first, last uint16 }

// Mark returns the scrub mark.
func (l *Ledger) Mark() int64 { return l.mark }

// Digest returns the sum of a hash of each page. The driver stores it with the mark, so that a lost or outdated page is noticed.
// If l was decoded from some pages only, the digest covers those. A change of l then changes the digest by as much as it changes that
// of the whole ledger.
func (l *Ledger) Digest() uint64 { return l.digest }

// Has reports whether a position must have an entry, provided that the log reaches that far.
func (l *Ledger) Has(position int64) bool { return position > 0 && l.Next(position-1) == position }

// Next returns the first position after the given one that must have an entry, provided that the log reaches that far.
func (l *Ledger) Next(after int64) int64 {
	from := max(after, 0) + 1
	if from > l.mark {
		return from
	}
	i, _ := l.find(from / LedgerSpan)
	for _, p := range l.pages[i:] {
		base := p.number * LedgerSpan
		j, _ := slices.BinarySearchFunc(p.runs, from-base, func(r run, offset int64) int { return cmp.Compare(int64(r.last), offset) })
		if j < len(p.runs) {
			return max(from, base+int64(p.runs[j].first))
		}
	}
	return l.mark + 1
}

func (l *Ledger) find(number int64) (int, bool) {
	return slices.BinarySearchFunc(l.pages, number, func(p *page, number int64) int { return cmp.Compare(p.number, number) })
}

// Touched returns the numbers of the stored pages that Without needs for these ascending positions, in ascending order.
func Touched(mark int64, positions []int64) []int64 {
	var numbers []int64
	for _, p := range positions {
		numbers = append(numbers, min(p, mark)/LedgerSpan)
	}
	return slices.Compact(numbers)
}

// Without returns the ledger after a scrub of the given ascending positions, and the pages to store. A page without data must be deleted.
func (l *Ledger) Without(positions []int64) (*Ledger, []LedgerPage) {
	if len(positions) == 0 {
		return l, nil
	}
	now := &Ledger{mark: max(l.mark, positions[len(positions)-1]), digest: l.digest, pages: slices.Clone(l.pages)}
	numbers := Touched(l.mark, positions)
	for n := (l.mark + 1) / LedgerSpan; now.mark > l.mark && n <= now.mark/LedgerSpan; n++ {
		numbers = append(numbers, n)
	}
	var changed []LedgerPage
	for _, n := range slices.Compact(numbers) {
		p := &page{number: n}
		last := min((n+1)*LedgerSpan-1, now.mark)
		for at := l.Next(n*LedgerSpan - 1); at <= last; at = l.Next(at) {
			for len(positions) > 0 && positions[0] < at {
				positions = positions[1:]
			}
			if len(positions) == 0 || positions[0] != at {
				p.add(at)
			}
		}
		if now.put(p) {
			changed = append(changed, p.encode())
		}
	}
	return now, changed
}

// put adds, replaces or removes a page, and reports whether that changed anything.
func (l *Ledger) put(p *page) bool {
	i, found := l.find(p.number)
	switch {
	case !found && len(p.runs) == 0, found && slices.Equal(l.pages[i].runs, p.runs):
		return false
	case found:
		l.digest -= l.pages[i].hash()
		l.pages = slices.Delete(l.pages, i, i+1)
	}
	if len(p.runs) > 0 {
		l.digest += p.hash()
		l.pages = slices.Insert(l.pages, i, p)
	}
	return true
}

// add adds a position that is above all others on the page.
func (p *page) add(position int64) {
	offset := uint16(position % LedgerSpan)
	if n := len(p.runs); n > 0 && p.runs[n-1].last+1 == offset {
		p.runs[n-1].last = offset
		return
	}
	p.runs = append(p.runs, run{offset, offset})
}

// LedgerBuilder makes a ledger from the positions of a log's entries.
type LedgerBuilder struct{ pages []*page }

// Add adds a position. Positions must ascend from 1.
func (b *LedgerBuilder) Add(position int64) {
	if n := len(b.pages); n == 0 || b.pages[n-1].number != position/LedgerSpan {
		b.pages = append(b.pages, &page{number: position / LedgerSpan})
	}
	b.pages[len(b.pages)-1].add(position)
}

// Ledger returns the ledger of a log with the given scrub mark. It ignores the positions above the mark.
func (b *LedgerBuilder) Ledger(mark int64) *Ledger {
	l := &Ledger{mark: mark}
	for _, p := range b.pages {
		below, limit := &page{number: p.number}, mark-p.number*LedgerSpan
		for _, r := range p.runs {
			if int64(r.first) <= limit {
				below.runs = append(below.runs, run{r.first, uint16(min(int64(r.last), limit))})
			}
		}
		l.put(below)
	}
	return l
}

// LedgerPage is a page of a ledger as it is stored. Data has two varints for each run, and then a hash of the number and the varints:
//
//	(positions skipped since the last run, length of the run - 1) … | xxhash (8 bytes, big-endian)
type LedgerPage struct {
	Number int64
	Data   []byte
}

const hashBytes = 8

// Pages returns all pages.
func (l *Ledger) Pages() []LedgerPage {
	pages := make([]LedgerPage, len(l.pages))
	for i, p := range l.pages {
		pages[i] = p.encode()
	}
	return pages
}

func (p *page) encode() LedgerPage {
	if len(p.runs) == 0 {
		return LedgerPage{Number: p.number}
	}
	body := p.body()
	return LedgerPage{p.number, binary.BigEndian.AppendUint64(body, hashOf(p.number, body))}
}

func (p *page) body() []byte {
	var body []byte
	next := uint16(0)
	for _, r := range p.runs {
		body = binary.AppendUvarint(binary.AppendUvarint(body, uint64(r.first-next)), uint64(r.last-r.first))
		next = r.last + 1
	}
	return body
}

func (p *page) hash() uint64 { return hashOf(p.number, p.body()) }

func hashOf(number int64, body []byte) uint64 {
	d := xxhash.NewWithSeed(uint64(number))
	_, _ = d.Write(body) // never fails
	return d.Sum64()
}

// DecodeLedger returns the ledger with the given mark and pages. The pages must ascend. If they are only some of the stored pages, the
// result is valid only for their positions, for those of pages that are not stored, and above the mark. The error is ErrCorrupt.
func DecodeLedger(mark int64, pages []LedgerPage) (*Ledger, error) {
	l := &Ledger{mark: mark}
	for i, stored := range pages {
		p, ok := decode(stored)
		ascends := stored.Number >= 0 && (i == 0 || stored.Number > pages[i-1].Number)
		if !ok || !ascends || p.number > mark/LedgerSpan || p.number*LedgerSpan+int64(p.runs[len(p.runs)-1].last) > mark {
			return nil, fmt.Errorf("%w: page %d of the list of its rows is invalid", drivers.ErrCorrupt, stored.Number)
		}
		l.put(p)
	}
	return l, nil
}

func decode(stored LedgerPage) (*page, bool) {
	n := len(stored.Data) - hashBytes
	if n <= 0 || binary.BigEndian.Uint64(stored.Data[n:]) != hashOf(stored.Number, stored.Data[:n]) {
		return nil, false
	}
	p := &page{number: stored.Number}
	for body, next := stored.Data[:n], uint64(0); len(body) > 0; {
		skipped, a := binary.Uvarint(body)
		more, b := binary.Uvarint(body[max(a, 0):])
		if a <= 0 || b <= 0 || skipped >= LedgerSpan || more >= LedgerSpan || next+skipped+more >= LedgerSpan || skipped == 0 && next > 0 {
			return nil, false
		}
		p.runs = append(p.runs, run{uint16(next + skipped), uint16(next + skipped + more)})
		body, next = body[a+b:], next+skipped+more+1
	}
	return p, true
}
