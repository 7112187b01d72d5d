package repair

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/testing/slow"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func TestDatastore(t *testing.T) {
	slow.Test(t)
	db, ctx := pg.Run(t, pg.Options{}), t.Context()
	where := nt.EqualOptions(t, db.URL("postgres"))
	s, other := &store{T: t, written: map[string]state{}}, newStore(t)
	_, s.client = nt.StartEqual(t, db.URL("postgres"))
	s.put("key", "the-value")
	other.put("key", "the-other")
	from, table := s.snapshot(), where.DatastoreName+".log"
	want := func(o Options, problem, stored string) {
		t.Helper()
		r, err := Datastore(ctx, where, o)
		if (err == nil) != (problem == "") || err != nil && !strings.Contains(err.Error(), problem) || r.Applied != (o.Apply && err == nil) {
			t.Errorf("got %v%v; want the problem %q", r, err, problem)
		}
		if got := must(db.Query(ctx, "SELECT convert_from(value, 'UTF8') FROM "+table+" WHERE kind = 1")); got != stored {
			t.Errorf("the table has %q, want %q", got, stored)
		}
	}
	want(Options{}, "", "the-value")
	must(db.Query(ctx, "UPDATE "+table+" SET value = 'the-wrong' WHERE kind = 1"))
	want(Options{Apply: true}, "not every value", "the-wrong")
	want(Options{Apply: true, From: other.snapshot()}, "not every value", "the-wrong")
	want(Options{From: from}, "", "the-wrong")
	want(Options{Apply: true, From: from}, "", "the-value")
	must(db.Query(ctx, "UPDATE "+table+" SET value = 'the-wrong' WHERE kind = 1"))
	want(Options{Apply: true, From: backupWith(t, "key", "the-other")}, "not every value", "the-wrong")
	want(Options{Apply: true, From: backupWith(t, "key", "the-value")}, "", "the-value")
	must(db.Query(ctx, "UPDATE "+table+" SET meta = meta || 'x' WHERE kind = 1"))
	want(Options{Apply: true, From: from}, "keelson restore --from", "the-value")
}

// backupWith returns the continuous backup of a store with one put.
func backupWith(t *testing.T, key, value string) *source.Source {
	place := t.TempDir()
	s := newStore(t, "--backup-continuous=10ms", "--backup-to="+place)
	s.put(key, value)
	nt.AwaitBackup(t, place, 2)
	s.stop()
	return must(source.Find(t.Context(), source.Options{Name: place}))
}
