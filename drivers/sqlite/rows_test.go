package sqlite

import (
	"database/sql/driver"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A damaged row has no value. Its checksums alone would let it pass if it has none, or if the value was empty.
func TestDamagedRowIsNeverIntact(t *testing.T) {
	for _, checked := range []bool{false, true} {
		r := Row{Position: 7, Kind: 1, Meta: []byte("meta")}
		if checked {
			r.seal()
		}
		for _, r.Damaged = range []bool{false, true} {
			if meta, value := r.Sound(); !meta || value == r.Damaged {
				t.Errorf("Sound of %+v = %v, %v, want true, %v", r, meta, value, !r.Damaged)
			}
		}
	}
}

func TestRowOfMarksADamagedValue(t *testing.T) {
	for name, c := range map[string]struct {
		written string
		checked bool
		column  driver.Value
		damaged bool
	}{
		"a sound value":            {"value", true, []byte("value"), false},
		"a sound empty value":      {"", true, []byte{}, false},
		"no checksums":             {"value", false, []byte("value"), false},
		"a changed value":          {"value", true, []byte("valve"), true},
		"a number for an empty":    {"", true, int64(0), true},
		"a NULL without checksums": {"value", false, nil, true},
	} {
		written := Row{Position: 7, Kind: 1, Meta: []byte("meta"), Value: []byte(c.written)}
		var batch driver.Value
		if c.checked {
			written.seal()
			batch = written.appendBatchColumn(nil)
		}
		want := c.written
		if c.damaged {
			want = ""
		}
		r, ok := rowOf([]driver.Value{written.Position, int64(written.Kind), written.Meta, batch, c.column}, written.Position)
		if !ok || r.Damaged != c.damaged || string(r.Value) != want {
			t.Errorf("%s: got %+v, %v, want the value %q, and Damaged: %v", name, r, ok, want, c.damaged)
		}
	}
}

// Without the mark, the caller would take a damaged value for an empty one.
func TestScanMarksADamagedValue(t *testing.T) {
	path, _ := sampleLog(t)
	runSQL(t, path, "UPDATE log SET value = x'39' WHERE position = 100")
	var damaged []int64
	assert.OK(t, openDamaged(t, path).Scan(t.Context(), drivers.ScanOptions{Values: true, Damaged: true}, func(entries []drivers.Entry) error {
		for _, e := range entries {
			if e.Damaged {
				damaged = append(damaged, e.Position)
			}
			if e.Damaged != (e.Value == nil) {
				t.Errorf("position %d has the value %.20q, and Damaged: %v", e.Position, e.Value, e.Damaged)
			}
		}
		return nil
	}))
	if !slices.Equal(damaged, []int64{100}) {
		t.Errorf("the damaged entries are %v, want [100]", damaged)
	}
}
