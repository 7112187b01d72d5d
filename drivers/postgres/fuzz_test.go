package postgres

import (
	"bytes"
	"encoding/binary"
	"slices"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
)

// FuzzRow decodes any columns, with the checksums of one row. If the result passes for intact, it must be that row.
func FuzzRow(f *testing.F) {
	b := &drivers.Batch{ID: drivers.BatchID{1, 2}, Time: time.UnixMilli(1_700_000_000_123), Server: 7}
	meta, value := []byte("meta"), []byte("value")
	sums := binary.BigEndian.AppendUint64(nil, uint64(integrity.SumsOf(9, 1, closingOf(b), meta, value)))
	f.Add(int8Param(9).value, []byte{0, 1}, uuidParam(b.ID).value, timeParam(b.Time).value, int8Param(7).value, meta, value, uint8(0), uint8(0))
	f.Fuzz(func(t *testing.T, position, kind, batch, written, server, gotMeta, gotValue []byte, nulls, missing uint8) {
		values := [][]byte{position, kind, batch, written, server, gotMeta, sums, gotValue}
		for i := range values {
			if nulls>>i&1 == 1 {
				values[i] = nil
			}
		}
		values = slices.Clip(values[:len(values)-int(missing)%len(values)])
		_, _ = decodeServer(values)
		r := decodeRow(values)
		if !r.checked || r.badMeta {
			return
		}
		if r.Position != 9 || r.Kind != 1 || !r.closes || r.batch != b.ID || !r.written.Equal(b.Time) || r.server != 7 || !bytes.Equal(r.Meta, meta) ||
			len(values) == 8 && !r.badValue && !bytes.Equal(r.Value, value) {
			t.Errorf("%+v passes for sound", r)
		}
	})
}
