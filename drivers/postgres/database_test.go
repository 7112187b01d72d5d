package postgres

import (
	"context"
	"errors"
	"io/fs"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// host opens and runs a Database.
func host(t *testing.T, o Options) *Database {
	t.Helper()
	o.Name = ""
	db, err := OpenDatabase(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	ended := make(chan error)
	go func() { ended <- db.Run(context.Background()) }()
	t.Cleanup(func() {
		if err := errors.Join(db.Close(), <-ended); err != nil {
			t.Error(err)
		}
	})
	return db
}

// A restore works with the fewest connections.
func TestDraftInDatabase(t *testing.T) {
	t.Parallel()
	o, ctx := place(t), await.Context(t)
	o.Connections = leastShared
	in := Options{Database: host(t, o), Name: o.Name, MustExist: true}
	d, err := NewDraft(ctx, in)
	assert.OK(t, err)
	defer func() { assert.OK(t, d.Discard()) }()
	l, err := d.Open(ctx, false)
	assert.OK(t, err)
	want := put(t, l, 1)
	assert.OK(t, l.Close())
	l, err = d.Open(ctx, true)
	assert.OK(t, err)
	assert.OK(t, l.Check(ctx, func(finding string) { t.Error(finding) }))
	assert.OK(t, l.Close())
	assert.OK(t, d.Publish(ctx))
	assert.Equal(t, end(t, open(t, in)), want)
}

// A panic in a log's own goroutine reaches the handler of its store, and frees the connection.
func TestPanicInDatabase(t *testing.T) {
	t.Parallel()
	o := place(t)
	db, panics := host(t, o), make(chan error, 1)
	l, err := Open(contain.With(t.Context(), func(err error) { panics <- err }), Options{Database: db, Name: o.Name})
	assert.OK(t, err)
	l.head.Store(nil)
	if _, err := l.ReadIndex(t.Context()); !errors.As(err, new(*contain.Panic)) || len(panics) != 1 {
		t.Errorf("got %v and %d panics, want one", err, len(panics))
	}
	assert.Equal(t, len(l.tenancy.places[laneQuick]), 0)
}

func TestDrop(t *testing.T) {
	t.Parallel()
	o := place(t)
	db, ctx := host(t, o), t.Context()
	sql := func(sql string) string {
		t.Helper()
		got, err := sharedServer(t).Query(ctx, sql)
		if err != nil {
			t.Fatal(err)
		}
		return got
	}
	in := Options{Database: db, Name: o.Name}
	missing := func() {
		t.Helper()
		_, err := Open(ctx, Options{Database: db, Name: o.Name, MustExist: true})
		if !errors.Is(err, fs.ErrNotExist) || !errors.Is(err, drivers.ErrForeign) {
			t.Fatalf("MustExist: got %v", err)
		}
		if n := sql("SELECT count(*) FROM pg_namespace WHERE nspname IN ('" + o.Name + "', '" + o.Name + draftSuffix + "')"); n != "0" {
			t.Fatalf("%s schemas exist", n)
		}
	}
	refused := func() {
		t.Helper()
		if err := db.Drop(ctx, o.Name); !errors.Is(err, drivers.ErrForeign) {
			t.Fatalf("got %v, want ErrForeign", err)
		}
	}
	missing()
	sql("CREATE SCHEMA " + o.Name)
	refused()
	sql("CREATE TABLE " + o.Name + ".log (line text)")
	refused()
	sql("DROP SCHEMA " + o.Name + " CASCADE")

	d, err := NewDraft(ctx, in)
	if err != nil {
		t.Fatal(err)
	}
	for _, readOnly := range []bool{false, true} {
		l, err := d.Open(ctx, readOnly)
		if err != nil {
			t.Fatal(err)
		}
		l.Close()
	}
	d.end() // as if the restore was killed
	l := open(t, in)
	sql("CREATE TABLE " + o.Name + ".notes (line text)")
	refused()
	put(t, l, 1)
	if exists, err := Exists(ctx, in); !exists || err != nil {
		t.Fatalf("Exists returns %v, %v", exists, err)
	}
	sql("DROP TABLE " + o.Name + ".notes")
	for range 2 {
		if err := db.Drop(ctx, o.Name); err != nil {
			t.Fatal(err)
		}
		missing()
	}
	if err := db.Drop(ctx, ""); err == nil {
		t.Error("an empty name was accepted")
	}
}
