package datastore

import (
	"errors"
	"log/slog"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// markers writes a log of several batches.
func markers(w *Writer) (err error) {
	r := mvcc.NewRestorer(0, w.Add)
	for revision := int64(2); revision < 2*batchEntries+10 && err == nil; revision++ {
		err = r.Add(&mvcc.Row{Main: revision})
	}
	return err
}

// Members that restore separately must get the same log, and two takeovers of one table must not.
func TestOnlyUniqueDraftsDiffer(t *testing.T) {
	for _, unique := range []bool{false, true} {
		var ends [2]drivers.End
		for i := range ends {
			assert.OK(t, CreateIn(t.TempDir(), slog.New(slog.DiscardHandler), func(d *Draft) error {
				d.Unique = unique
				err := d.Fill(t.Context(), markers, nil)
				ends[i] = d.End()
				return err
			}))
		}
		assert.Equal(t, ends[0].Position, ends[1].Position)
		assert.Equal(t, ends[0] != ends[1], unique)
	}
}

// A caller that drops the error of the verification still gets no store to publish.
func TestUnverifiedDraftIsRefused(t *testing.T) {
	err := CreateIn(t.TempDir(), slog.New(slog.DiscardHandler), func(d *Draft) error {
		_ = d.Fill(t.Context(), markers, func(*Reader) error { return errors.New("a key is missing") })
		return nil
	})
	assert.Fails(t, err, "not verified")
}
