package archive

import (
	"context"
	"slices"

	"github.com/keelson-io/keelson/backup"
)

// Used returns the objects of the timeline's spans.
func (t *Timeline) Used() (objects []*Object) {
	for _, s := range t.Spans {
		for _, b := range s.Bases {
			objects = append(objects, b.Parts...)
		}
		objects = append(objects, s.Logs...)
	}
	return objects
}

// SpansWithout returns the spans that a reader is left with if some objects are damaged.
func (t *Timeline) SpansWithout(damaged func(*Object) bool) []Span {
	used := t.Used()
	if !slices.ContainsFunc(used, damaged) {
		return t.Spans
	}
	return newTimeline(t.ID, slices.DeleteFunc(used, damaged)).Spans
}

// Needed returns the objects that a restore of the span's last moment reads. The parts of the base come first.
func (s *Span) Needed() []*Object {
	base := s.Bases[len(s.Bases)-1]
	return slices.Concat(base.Parts, s.Logs[s.After(base.To.Position):])
}

// Check returns a *BadObjectError if an object is damaged. It needs no key. Of an object above wholeBytes it checks only the table
// and the length.
func Check(ctx context.Context, place backup.Target, o *Object, wholeBytes int64) (err error) {
	const usualTable = 8 << 10
	if o.Size <= wholeBytes {
		_, err = ReadPieces(ctx, place, o)
	} else {
		_, err = readTable(ctx, place, o, usualTable)
	}
	return err
}
