package sqlite

import (
	"errors"
	"fmt"
	"math"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// toSchema2 gives a closed log the schema of releases 0.1 and 0.2. Package test/releases opens the files that those have really written.
func toSchema2(t *testing.T, path string) {
	t.Helper()
	runSQL(t, path, `UPDATE log SET batch = CASE WHEN length(batch) > 8 THEN substr(batch, 9) END;
ALTER TABLE head DROP unchecked; ALTER TABLE head DROP reached; ALTER TABLE head DROP digest; ALTER TABLE head DROP sum;
DROP TABLE ledger; PRAGMA user_version=2`)
}

// The ledger protects the old rows at once, and the checksums follow.
func TestUpgrade(t *testing.T) {
	path, rows := sampleLog(t)
	toSchema2(t, path)
	l := openDamaged(t, path)
	if got := l.Integrity().Unchecked; got != sampleEnd || l.state.Load().has(3, true) || !l.state.Load().has(4, false) {
		t.Errorf("the rows up to %d are unchecked, or the ledger is wrong", got)
	}
	if intact, err := l.SoundRows(t.Context(), []int64{1}); err != nil || len(intact) != 0 {
		t.Errorf("a row without checksums counts as sound, or: %v", err)
	}
	l.sealer(t.Context())
	assert.OK(t, l.Close())
	l = openLog(t, Options{Path: path})
	wantRows(t, l, rows)
	if got := l.Integrity().Unchecked; got != 0 {
		t.Errorf("the rows up to %d are still unchecked", got)
	}
}

// Each step of adding checksums leaves a whole log, whatever is appended and scrubbed in between. The log hardly grows.
func TestSealingInSteps(t *testing.T) {
	l := openLog(t, Options{Lazy: true, PageSize: 1024})
	path, want := l.Path(), &model{}
	for range 30 {
		b := newBatch(100, make([]byte, 400))
		assert.OK(t, l.Append(t.Context(), want.end, b))
		want.append(b)
	}
	assert.OK(t, l.Close())
	toSchema2(t, path)
	before, steps := fileSize(t, path), int64(0)
	for unchecked := want.end.Position; unchecked > 0; steps++ {
		l = openLog(t, Options{Path: path, Lazy: true})
		b, scrubbed := newBatch(2, nil), []int64{10 + steps, 2000 + steps, want.end.Position - 1}
		assert.OK(t, l.Append(t.Context(), want.end, b), l.Scrub(t.Context(), scrubbed), l.sealRun(t.Context()))
		want.append(b)
		want.scrub(scrubbed)
		unchecked = l.Integrity().Unchecked
		assert.OK(t, want.compare(l), l.Close())
	}
	l = openLog(t, Options{Path: path})
	if _, inUse, err := l.Size(t.Context()); err != nil || inUse > before*11/10 || steps < 4 {
		t.Errorf("the log had %d bytes, and has %d after %d steps, or: %v", before, inUse, steps, err)
	}
}

// A row that vanishes before it has checksums is noticed, and is not forgotten when the others get theirs.
func TestSealingHidesNothing(t *testing.T) {
	path, _ := sampleLog(t)
	toSchema2(t, path)
	l := openDamaged(t, path)
	assert.OK(t, l.transact(func(w *writer) error { return w.deleteOne.run(int64(41)) }))
	if err := l.sealRun(t.Context()); !errors.Is(err, drivers.ErrCorrupt) {
		t.Errorf("got %v, want ErrCorrupt", err)
	}
	wantDamagedValues(t, l.Values(t.Context(), []int64{41}, make([][]byte, 1)), 41)
}

// The scrub mark of schema 2 has no checksum. The migration must not give one to a mark that cannot be right.
func TestUpgradeRefusesAnImpossibleScrubMark(t *testing.T) {
	for _, mark := range []int64{-1, sampleEnd, math.MaxInt64} {
		path, _ := sampleLog(t)
		toSchema2(t, path)
		runSQL(t, path, fmt.Sprintf("UPDATE head SET scrubbed = %d", mark))
		l, err := Open(t.Context(), Options{Path: path})
		if err == nil {
			assert.OK(t, l.Close())
		}
		if schema := version(t, path); !errors.Is(err, drivers.ErrCorrupt) || schema != 2 {
			t.Errorf("the mark %d: got %v and schema %d, want ErrCorrupt and schema 2", mark, err, schema)
		}
	}
}
