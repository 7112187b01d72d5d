package ship

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// putLineageNote stores the store's lineage, unless the last note already explains the end of m's index. An end after an ordinary write
// needs no note. Readers learn from these notes which writes a timeline has.
//
// The caller uploads the object that leads to that end afterwards. In the other order, a crash in between would leave a timeline whose
// lineage is unknown or out of date.
func (s *Shipper) putLineageNote(ctx context.Context, m *moment) error {
	now := archive.LineageAt{Lineage: m.index.Lineage(), Revision: m.index.Rev}
	if now.Lineage == nil || m.index.End.Position == 0 {
		return nil
	}
	if implied := m.noted.At(now.Revision); bytes.Equal(implied.Encode(), now.Lineage.Encode()) {
		return nil
	}
	o, data := now.Encode(m.store, m.timeline, m.index.End)
	err := s.opts.Place.PutObject(ctx, o.Name(), data)
	s.update(func(st *state) { st.refused = err != nil })
	if err == nil {
		m.noted = now
	}
	return err
}

// outdatedLineageNotes returns the notes that stand for no end any more. A loose end may become a branch, which needs its own.
func outdatedLineageNotes(t *archive.Timeline) []*archive.Object {
	used := t.LineageNote()
	if used == nil || len(t.LooseEnds()) > 0 {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(t.Notes), func(o *archive.Object) bool {
		return o.Reason != archive.LineageNoted || o.To.Position >= used.To.Position
	})
}

// noteClones stores the note Cloned in each timeline whose lineage is wrong.
//
// A process that is cloned with its memory goes on in the same generation. The lineage then says that this store has the clone's writes,
// and their timeline could expire. The log disproves that only until the position is scrubbed, so the note keeps the proof.
func (s *Shipper) noteClones(ctx context.Context, store *archive.StoreBackup, ix *mvcc.Index) error {
	l := ix.Lineage()
	for _, t := range store.Timelines {
		if !standingOf(t, ix).Proven() {
			continue
		}
		ends := t.Ends()
		i := slices.IndexFunc(ends, func(end drivers.End) bool { return l.Wrote(end.Batch) })
		if i < 0 || !errors.Is(s.logContinues(ctx, ends[i], ix), drivers.ErrDiverged) {
			continue
		}
		if err := s.note(ctx, t, store.NewNote(t, archive.Cloned)); err != nil {
			return err
		}
		t.Lineage = nil
	}
	return nil
}

// relativeIn returns the store of the place that has a timeline of the same lineage, or 0.
func relativeIn(catalog *archive.Catalog, l *lineage.Lineage) archive.StoreID {
	for _, store := range catalog.Stores {
		if slices.ContainsFunc(store.Timelines, func(t *archive.Timeline) bool { return l.Related(t.Lineage.Point()) }) {
			return store.ID
		}
	}
	return 0
}
