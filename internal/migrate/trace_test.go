package migrate

import (
	"errors"
	"math/rand/v2"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
)

// The final comparison must detect a bug in the conversion. The test simulates such a bug by altering one row before it is written.
// Comparing row hashes would not reveal the bug, because the table holds exactly the rows that were written. Only comparing the table's
// events with the source's events reveals it.
func TestConversionProved(t *testing.T) {
	r := rand.New(rand.NewPCG(7, 7))
	rows, compact := table(r, 60)
	path := filepath.Join(t.TempDir(), "snapshot")
	mustRun(t, Options{From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: fill(t, rows)}, To: Place{Kind: Snapshot, Where: path}})
	f, err := etcdfile.Open(path, etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	at := -1 // index of the row to alter: the last put, because clients can see it
	for i, c := range rows {
		if c.Key() && !c.Deleted {
			at = i
		}
	}
	for name, fault := range map[string]func(*kinetable.Change){
		"nothing": func(*kinetable.Change) {},
		"key":     func(c *kinetable.Change) { c.Name += "x" }, "value": func(c *kinetable.Change) { c.Value = append([]byte("x"), c.Value...) },
		"revision": func(c *kinetable.Change) { c.ID = rows[len(rows)-1].ID + 1 }, "seconds": func(c *kinetable.Change) { c.Lease++ },
		"delete": func(c *kinetable.Change) { c.Deleted, c.Created = true, false },
	} {
		changed := append([]kinetable.Change{}, rows...)
		fault(&changed[at])
		target := &kineTarget{migration: &migration{Options: Options{To: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: fill(t, changed)}, Progress: func(string, int64, int64) {}}}, sum: newKineSum()}
		seen, all := kinetable.NewAudit(compact), read(t, target.To.Where)
		for i := range all {
			target.sum.add(&all[i])
			seen.Add((*kinetable.Change)(&all[len(all)-1-i]))
		}
		proof, err := target.prove(t.Context(), f, &Content{})
		if proof.Source != proof.Target || errors.Is(err, ErrDiffers) != (name != "nothing") || err != nil && !errors.Is(err, ErrDiffers) {
			t.Errorf("altered %s: prove = %+v, %v; want equal digests, and ErrDiffers if a row was altered", name, proof, err)
		}
		// The check for a conversion from kine must find the fault too.
		if err := confirm(t.Context(), seen, f); errors.Is(err, ErrDiffers) != (name != "nothing") {
			t.Errorf("altered %s: confirm = %v, want ErrDiffers if a row was altered", name, err)
		}
	}
}

// TestAudit checks that kinetable.Audit detects any single row that the copy missed.
func TestAudit(t *testing.T) {
	rows := []kinetable.Change{
		{ID: 1, Name: kinetable.CompactName, Created: true, PrevRevision: 4}, {ID: 3, Name: "/a", Created: true}, {ID: 4, Name: "/b", Created: true},
		{ID: 5, Name: "/a", CreateRevision: 3, PrevRevision: 3}, {ID: 6, Name: "/b", Deleted: true, CreateRevision: 4, PrevRevision: 4},
	}
	for missed := range rows {
		left := append([]kinetable.Change{}, rows[:missed]...)
		if missed > 0 {
			left = append(left, rows[missed+1:]...)
		} else {
			left = rows
		}
		path := filepath.Join(t.TempDir(), "snapshot")
		mustRun(t, Options{From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: fill(t, left)}, To: Place{Kind: Snapshot, Where: path}, Accept: true})
		f, err := etcdfile.Open(path, etcdfile.Options{})
		if err != nil {
			t.Fatal(err)
		}
		seen := kinetable.NewAudit(4)
		for i := range rows {
			seen.Add((*kinetable.Change)(&rows[len(rows)-1-i]))
		}
		if err := confirm(t.Context(), seen, f); errors.Is(err, ErrDiffers) != (missed > 0) {
			t.Errorf("without row %d: %v", rows[missed].ID, err)
		}
		if err := f.Close(); err != nil {
			t.Error(err)
		}
	}
}
