package ledger

import (
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/drivers"
)

// Page is a page of a ledger as it is stored. Data has two varints for each run, and then a hash of the number and the varints:
//
//	(positions skipped since the last run, length of the run - 1) … | xxhash (8 bytes, big-endian)
type Page struct {
	Number int64
	Data   []byte
}

const hashBytes = 8

// Pages returns all pages.
func (l *Ledger) Pages() []Page {
	pages := make([]Page, len(l.pages))
	for i, p := range l.pages {
		pages[i] = p.encode()
	}
	return pages
}

func (p *page) encode() Page {
	if len(p.runs) == 0 {
		return Page{Number: p.number}
	}
	body := p.body()
	return Page{p.number, binary.BigEndian.AppendUint64(body, hashOf(p.number, body))}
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

// Decode returns the ledger with the given mark and pages. The pages must ascend. If they are only some of the stored pages, the
// result is valid only for their positions, for those of pages that are not stored, and above the mark. The error is ErrCorrupt.
func Decode(mark int64, pages []Page) (*Ledger, error) {
	l := &Ledger{mark: mark}
	for i, stored := range pages {
		p, ok := decode(stored)
		ascends := stored.Number >= 0 && (i == 0 || stored.Number > pages[i-1].Number)
		if !ok || !ascends || p.number > mark/Span || p.number*Span+int64(p.runs[len(p.runs)-1].last) > mark {
			return nil, fmt.Errorf("%w: page %d of the list of its rows is invalid", drivers.ErrCorrupt, stored.Number)
		}
		l.put(p)
	}
	return l, nil
}

func decode(stored Page) (*page, bool) {
	n := len(stored.Data) - hashBytes
	if n <= 0 || binary.BigEndian.Uint64(stored.Data[n:]) != hashOf(stored.Number, stored.Data[:n]) {
		return nil, false
	}
	p := &page{number: stored.Number}
	for body, next := stored.Data[:n], uint64(0); len(body) > 0; {
		skipped, a := binary.Uvarint(body)
		more, b := binary.Uvarint(body[max(a, 0):])
		if a <= 0 || b <= 0 || skipped >= Span || more >= Span || next+skipped+more >= Span || skipped == 0 && next > 0 {
			return nil, false
		}
		p.runs = append(p.runs, run{uint16(next + skipped), uint16(next + skipped + more)})
		body, next = body[a+b:], next+skipped+more+1
	}
	return p, true
}
