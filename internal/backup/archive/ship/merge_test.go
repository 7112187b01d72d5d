package ship

import (
	"log/slog"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// endAt returns an end of a log in which each batch has one entry.
func endAt(position int64) drivers.End {
	end := drivers.End{Position: position}
	end.Batch[0] = byte(position)
	return end
}

// addLog stores an object with the entries in (from, to] of such a log, and returns its name.
func (p *place) addLog(from, to, merges int64) string {
	packer := archive.NewPacker(nil)
	packer.Begin(endAt(from), 1)
	var pieces []*archive.Piece
	for position := from + 1; position <= to; position++ {
		must(packer.Add(&drivers.Batch{ID: endAt(position).Batch, Entries: []drivers.Entry{{Kind: mvcc.KindBarrier, Meta: []byte{0}}}}))
		pieces = append(pieces, got(packer.Pack(0)))
	}
	o := archive.NewLog(1, archive.TimelineID{}, merges, pieces)
	p.objects[o.Name()] = archive.Encode(o, pieces)
	return o.Name()
}

// Two servers may upload overlapping stretches. A merged object replaces only the objects that lie wholly within it.
func TestTidyKeepsWhatReachesBeyondAMergedObject(t *testing.T) {
	for name, c := range map[string]struct {
		from, to int64
		stays    bool
	}{
		"its first source":       {10, 11, false},
		"a source in the middle": {11, 13, false},
		"its last source":        {13, 14, false},
		"beyond its end":         {13, 15, true},
		"beyond its start":       {9, 11, true},
		"beyond both ends":       {9, 15, true},
		"wholly before it":       {8, 10, true},
	} {
		t.Run(name, func(t *testing.T) {
			// The chain is a base at 10, the merged object up to 14, and another object up to 18.
			p := newPlace()
			base := &archive.Object{Store: 1, Kind: archive.KindBase, Final: true, Range: archive.Range{To: endAt(10), ToRev: 1}}
			p.objects[base.Name()] = archive.Encode(base, nil)
			merged, next, object := p.addLog(10, 14, 1), p.addLog(14, 18, 0), p.addLog(c.from, c.to, 0)
			k := &keeper{Shipper: New(Options{Place: p}, slog.New(slog.DiscardHandler)), proved: map[string]bool{}}
			for round, want := range []bool{true, c.stays, c.stays} { // the first round only reads the merged object back
				must(k.removeUnused(t.Context(), p.store(t).Timelines[0]))
				if _, stays := p.objects[object]; stays != want {
					t.Fatalf("round %d: the object (%d, %d] stays: %v, want %v", round, c.from, c.to, stays, want)
				}
			}
			if p.objects[base.Name()] == nil || p.objects[merged] == nil || p.objects[next] == nil {
				t.Error("an object of the chain is gone")
			}
		})
	}
}
