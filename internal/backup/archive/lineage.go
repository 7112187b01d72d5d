package archive

import (
	"context"
	"errors"
	"io/fs"
	"math/rand/v2"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/lineage"
)

// A timeline knows its lineage from plain notes, or not at all. So a server without the secret key can tell which writes a timeline has.
//
// A note with the reason LineageNoted has the store's lineage at its end of the log, as one plain block. It is stored before the object
// that leads to that end. The batch ID in the name of a timeline's last object says which generation the timeline is in. So the notes of
// a clone are never taken for its own, and a batch of an earlier release fits no note.

// LineageAt is the content of such a note: a store's lineage at a revision. The zero value says nothing.
type LineageAt struct {
	Lineage  *lineage.Lineage
	Revision int64
}

// Encode returns the note for an end of the log, and its bytes.
func (n LineageAt) Encode(store StoreID, timeline TimelineID, end drivers.End) (*Object, []byte) {
	o := &Object{Store: store, Timeline: timeline, Kind: KindNote, Reason: LineageNoted, Range: Range{To: end}, Tag: rand.Uint32()}
	data := n.Lineage.Encode()
	p := &Piece{metas: data}
	p.To.Position, p.ToRev = 1, n.Revision // earlier releases check that a piece has entries
	p.Metas, p.Values = block{int64(len(data)), int64(len(data)), xxhash.Sum64(data)}, block{Sum: xxhash.Sum64(nil)}
	return o, Encode(o, []*Piece{p})
}

// At returns what the note says of a later end of the log: that a client has made the last revision, if that is a new one. If that is
// wrong, the end needs a note of its own.
func (n LineageAt) At(revision int64) *lineage.Lineage {
	switch {
	case revision == n.Revision:
		return n.Lineage
	case n.Lineage.Current().ID == 0:
		return nil
	}
	return n.Lineage.At(lineage.Tally{Revision: revision, Settings: n.Lineage.Tally.Settings})
}

// LineageNote returns the note that stands for the end of the timeline, or nil.
func (t *Timeline) LineageNote() (best *Object) {
	end := t.End()
	for _, o := range t.Notes {
		switch {
		case o.Reason != LineageNoted || end.Position == 0:
		case o.To == end:
			return o
		case o.To.Position >= end.Position:
			// The object that this note precedes has not arrived.
		case lineage.GenerationOf(o.To.Batch) != lineage.GenerationOf(end.Batch):
			// The note is of an earlier generation, or of a clone.
		case best == nil || o.To.Position > best.To.Position:
			best = o
		}
	}
	return best
}

// lineageNotes has the content of notes, by name. A damaged note says nothing.
type lineageNotes map[string]LineageAt

// readLineages sets the lineage of each timeline. It takes what it can from known, and returns the notes that it has used.
// The error is fs.ErrNotExist if a note has been replaced since the listing. All other timelines have their lineage then.
func (c *Catalog) readLineages(ctx context.Context, known lineageNotes) (used lineageNotes, gone error) {
	used = lineageNotes{}
	for _, s := range c.Stores {
		for _, t := range s.Timelines {
			o := t.LineageNote()
			if o == nil || len(t.NotesWith(Cloned)) > 0 {
				continue
			}
			noted, ok := known[o.Name()]
			if !ok {
				var err error
				if noted, err = readLineageNote(ctx, c.place, o); errors.Is(err, fs.ErrNotExist) {
					gone = err
					continue
				} else if err != nil {
					return nil, err
				}
			}
			used[o.Name()], t.Lineage = noted, noted.At(t.revision())
		}
	}
	return used, gone
}

func readLineageNote(ctx context.Context, place backup.Target, o *Object) (LineageAt, error) {
	if o.Size > 2*lineage.MaxBytes {
		return LineageAt{}, nil
	}
	pieces, err := ReadPieces(ctx, place, o)
	if IsBad(err) && !errors.Is(err, fs.ErrNotExist) {
		return LineageAt{}, nil // keelson backup verify reports it
	}
	if len(pieces) != 1 {
		return LineageAt{}, err
	}
	return LineageAt{lineage.Decode(pieces[0].metas), pieces[0].ToRev}, nil
}

// revision returns the revision at the End of a timeline that has one.
func (t *Timeline) revision() int64 {
	if head := t.Head(); head != nil {
		return head.Last.Revision
	}
	return t.Logs[len(t.Logs)-1].ToRev
}

// Ends returns the ends of the log that the names show on the way to the timeline's end, the last first.
func (t *Timeline) Ends() (ends []drivers.End) {
	logs := t.Logs
	if head := t.Head(); head != nil {
		logs, ends = head.Logs, []drivers.End{head.Bases[0].To}
	}
	for _, o := range logs {
		ends = append(ends, o.To)
	}
	slices.Reverse(ends)
	return ends
}
