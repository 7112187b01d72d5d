package catalog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func put(t *testing.T, c Catalog, name string, s *Entry) *Listing {
	t.Helper()
	l, err := c.Update(t.Context(), name, func(*Listing, time.Time) (*Entry, error) { return s, nil })
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got the error %v, want %q", err, text)
	}
}

func TestNewID(t *testing.T) {
	for _, name := range []string{"a", "pg", "pg-1", "9", strings.Repeat("9", MaxName)} {
		if id := NewID(name); !postgres.ValidName(id) || !strings.Contains(id, name+"_") || id == NewID(name) {
			t.Errorf("NewID(%q) = %q", name, id)
		}
	}
}

// testContract checks what all catalogs promise. open opens the same catalog at each call.
func testContract(t *testing.T, open func() Catalog) {
	c := open()
	a := &Entry{Name: "a", ClientNames: []string{`ü'\{schema}`}, Created: time.Unix(5, 0).UTC(), Replacing: Replacing{"x", Active}}
	first := put(t, c, "a", a)
	put(t, c, "gone", &Entry{Name: "gone"})
	second := put(t, c, "gone", nil)
	if len(first.Stores) != 1 || len(second.Stores) != 1 || second.Version != first.Version+2 || second.Stores["a"] != a {
		t.Errorf("the listings are %v and %v", first, second)
	}
	refusal := errors.New("no")
	if _, err := c.Update(t.Context(), "a", func(*Listing, time.Time) (*Entry, error) { return nil, refusal }); err != refusal {
		t.Errorf("a refusal became %v", err)
	}
	if put(t, c, "a", a) != second || put(t, c, "none", nil) != second || must(c.Read(t.Context(), 0)) != second {
		t.Error("the listing changed without a change")
	}
	_, err := c.Update(t.Context(), "../b", func(*Listing, time.Time) (*Entry, error) { return &Entry{Name: "../b"}, nil })
	wantError(t, err, "store's name")
	must(0, c.Close())
	_, err = c.Update(t.Context(), "a", func(*Listing, time.Time) (*Entry, error) { return nil, nil })
	wantError(t, err, "closed")

	c = open()
	defer c.Close()
	if got := must(c.Read(t.Context(), 0)).Stores; !reflect.DeepEqual(got, second.Stores) {
		t.Errorf("after opening again: %v", got)
	}
}

func TestDir(t *testing.T) {
	dir := t.TempDir()
	testContract(t, func() Catalog { return must(OpenDir(dir)) })
	c := must(OpenDir(dir))
	_, err := OpenDir(dir)
	wantError(t, err, "another host")
	c.Close()

	path := filepath.Join(dir, datadir.Catalog, "a.store")
	must(0, os.WriteFile(path, fmt.Appendf(nil, recordHeader+"\n{}\n", 2, checksum(2, []byte("{}\n"))), 0o600))
	_, err = OpenDir(dir)
	wantError(t, err, "newer keelson")
}

func TestDamagedEntry(t *testing.T) {
	want := &Entry{Name: "a", State: Active, ClientNames: []string{"red"}}
	good := must(encode("a", want))
	if got, err := decode("a", good); !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, %v", got, err)
	}
	want.OneCopyDamaged = true
	for i := range good {
		for bit := range 8 {
			changed := bytes.Clone(good)
			changed[i] ^= 1 << bit
			if got, err := decode("a", changed); !reflect.DeepEqual(got, want) {
				t.Fatalf("bit %d of byte %d: got %+v, %v", bit, i, got, err)
			}
		}
		if i < len(good)/2-1 {
			if got, err := decode("a", slices.Insert(bytes.Clone(good), i, 'x')); !reflect.DeepEqual(got, want) {
				t.Fatalf("a byte added at %d: got %+v, %v", i, got, err)
			}
		}
		state := Active
		if i < len(good)/2 {
			state = Damaged
		}
		if got, err := decode("a", good[:i]); err != nil || got.State != state {
			t.Fatalf("the first %d bytes: got %+v, %v, want a store that is %s", i, got, err, state)
		}
	}
	for _, data := range [][]byte{bytes.ReplaceAll(good, []byte("store 1"), []byte("store 2")), bytes.ReplaceAll(good, []byte("red"), []byte("reb")), must(encode("b", &Entry{Name: "b"}))} {
		if got, err := decode("a", data); !reflect.DeepEqual(got, &Entry{Name: "a", State: Damaged}) {
			t.Errorf("%q: got %+v, %v, want a damaged store", data, got, err)
		}
	}
}

func TestPostgres(t *testing.T) {
	server := pg.Run(t, pg.Options{Settings: map[string]string{"synchronous_commit": "off", "default_transaction_isolation": "serializable"}})
	direct := server.URL("postgres")
	tryOpen := func(url, schema string) (Catalog, error) {
		return OpenPostgres(t.Context(), func() (*pgconn.Config, error) { return pgconn.ParseConfig(url) }, schema)
	}
	open := func(t *testing.T, url, schema string) Catalog {
		c := must(tryOpen(url, schema))
		t.Cleanup(func() { c.Close() })
		return c
	}
	sql := func(text string) string { return must(server.Query(t.Context(), text)) }

	t.Run("contract behind a pooler", func(t *testing.T) {
		bouncer := must(pg.StartBouncer(t.Context(), server, pg.BouncerOptions{}))
		defer bouncer.Close()
		testContract(t, func() Catalog { return open(t, bouncer.URL("postgres"), "a-b") })
	})
	t.Run("a damaged row ends one store", func(t *testing.T) {
		c := open(t, direct, "hurt")
		put(t, c, "a", &Entry{Name: "a", State: Active})
		put(t, c, "b", &Entry{Name: "b", State: Active})
		sql("UPDATE hurt.catalog_stores SET entry = '' WHERE name = 'a'")
		if l := must(open(t, direct, "hurt").Read(t.Context(), 0)); l.Stores["a"].State != Damaged || l.Stores["b"].State != Active {
			t.Errorf("got %+v and %+v", l.Stores["a"], l.Stores["b"])
		}
	})
	t.Run("hosts start and change together", func(t *testing.T) {
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				c := open(t, direct, "together")
				for range 10 {
					must(c.Update(t.Context(), "n", func(all *Listing, _ time.Time) (*Entry, error) {
						return &Entry{Name: "n", Quota: all.Version}, nil
					}))
				}
			})
		}
		wg.Wait()
		if l := must(open(t, direct, "together").Read(t.Context(), 0)); l.Version != 41 || l.Stores["n"].Quota != 40 {
			t.Errorf("version %d, entry %v", l.Version, l.Stores["n"])
		}
	})
	t.Run("hosts wait for each other", func(t *testing.T) {
		a, b := open(t, direct, "waits"), open(t, direct, "waits")
		put(t, a, "x", &Entry{Name: "x"})
		before := must(b.Read(t.Context(), 0))
		version := put(t, a, "y", &Entry{Name: "y"}).Version
		ctx, cancel := context.WithTimeout(t.Context(), 3*pause)
		defer cancel()
		sql("UPDATE waits.catalog_hosts SET seen = 'infinity'")
		wantError(t, a.AwaitHosts(ctx, version), "waiting for")
		if after := must(b.Read(t.Context(), version)); after.Stores["x"] != before.Stores["x"] || after.Stores["y"] == nil {
			t.Errorf("the listings are %v and %v", before, after)
		}
		must(b.Read(t.Context(), 0))
		must(0, a.AwaitHosts(t.Context(), version))

		b.Close()
		if n := sql("SELECT count(*) FROM waits.catalog_hosts WHERE applied > 0"); n != "0" {
			t.Error("a closed host has left its row")
		}
	})
	t.Run("the answer to a commit is lost", func(t *testing.T) {
		proxy := must(pg.StartProxy(server))
		defer proxy.Close()
		c := open(t, proxy.URL("postgres"), "lost")
		sql(`CREATE FUNCTION lost.durable() RETURNS boolean LANGUAGE sql AS $$ SELECT current_setting('synchronous_commit') = 'on' $$;
			ALTER TABLE lost.catalog_stores ADD CHECK (lost.durable())`)
		proxy.CutAt("INSERT INTO", pg.BeforeAnswer)
		var found []bool
		must(c.Update(t.Context(), "x", func(all *Listing, _ time.Time) (*Entry, error) {
			found = append(found, all.Stores["x"] != nil)
			return &Entry{Name: "x"}, nil
		}))
		if fmt.Sprint(found) != "[false true]" {
			t.Errorf("the callbacks found the entry: %v", found)
		}
		proxy.Cut()
		must(c.Read(t.Context(), 0))
	})
	t.Run("the database goes back in time", func(t *testing.T) {
		c := open(t, direct, "back")
		put(t, c, "x", &Entry{Name: "x", Quota: 1})
		sql("CREATE TABLE back.head AS TABLE back.catalog; CREATE TABLE back.entries AS TABLE back.catalog_stores")
		newest := put(t, c, "x", &Entry{Name: "x", Quota: 2})
		sql("TRUNCATE back.catalog, back.catalog_stores; INSERT INTO back.catalog TABLE back.head; INSERT INTO back.catalog_stores TABLE back.entries")
		if l := must(c.Read(t.Context(), 0)); l.Version <= newest.Version || l.Stores["x"].Quota != 1 {
			t.Errorf("version %d after %d, entry %v", l.Version, newest.Version, l.Stores["x"])
		}
		sql("UPDATE back.catalog SET format = 2")
		_, err := tryOpen(direct, "back")
		wantError(t, err, "newer keelson")
	})
}
