// Package ledger records which positions of a log have an entry. Above the scrub mark all do. At or below it, a scrub and damage
// both leave holes, and only the ledger can tell them apart.
//
// A ledger is stored in pages, each for Span positions. A page without entries is not stored. So a ledger grows with the entries that
// a log keeps, and not with the log's age.
//
// A position is in the ledger exactly if it is above the mark, or in a run of its page.
package ledger

import (
	"cmp"
	"slices"
)

// Span is the number of positions on a page. Page n has the positions from n*Span to (n+1)*Span - 1.
const Span = 4096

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
	i, _ := l.find(from / Span)
	for _, p := range l.pages[i:] {
		base := p.number * Span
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
		numbers = append(numbers, min(p, mark)/Span)
	}
	return slices.Compact(numbers)
}

// Without returns the ledger after a scrub of the given ascending positions, and the pages to store. A page without data must be deleted.
func (l *Ledger) Without(positions []int64) (*Ledger, []Page) {
	if len(positions) == 0 {
		return l, nil
	}
	now := &Ledger{mark: max(l.mark, positions[len(positions)-1]), digest: l.digest, pages: slices.Clone(l.pages)}
	numbers := Touched(l.mark, positions)
	for n := (l.mark + 1) / Span; now.mark > l.mark && n <= now.mark/Span; n++ {
		numbers = append(numbers, n)
	}
	var changed []Page
	for _, n := range slices.Compact(numbers) {
		p := &page{number: n}
		last := min((n+1)*Span-1, now.mark)
		for at := l.Next(n*Span - 1); at <= last; at = l.Next(at) {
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
	offset := uint16(position % Span)
	if n := len(p.runs); n > 0 && p.runs[n-1].last+1 == offset {
		p.runs[n-1].last = offset
		return
	}
	p.runs = append(p.runs, run{offset, offset})
}

// Builder makes a ledger from the positions of a log's entries.
type Builder struct{ pages []*page }

// Add adds a position. Positions must ascend from 1.
func (b *Builder) Add(position int64) {
	if n := len(b.pages); n == 0 || b.pages[n-1].number != position/Span {
		b.pages = append(b.pages, &page{number: position / Span})
	}
	b.pages[len(b.pages)-1].add(position)
}

// Ledger returns the ledger of a log with the given scrub mark. It ignores the positions above the mark.
func (b *Builder) Ledger(mark int64) *Ledger {
	l := &Ledger{mark: mark}
	for _, p := range b.pages {
		below, limit := &page{number: p.number}, mark-p.number*Span
		for _, r := range p.runs {
			if int64(r.first) <= limit {
				below.runs = append(below.runs, run{r.first, uint16(min(int64(r.last), limit))})
			}
		}
		l.put(below)
	}
	return l
}
