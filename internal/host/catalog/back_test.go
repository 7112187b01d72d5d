package catalog

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func active(name string, quota int64) *Entry {
	return &Entry{Name: name, ID: name, Location: name, State: Active, Quota: quota}
}

func heldIn(t *testing.T, c Catalog) string {
	stores := maps.Clone(must(c.Read(t.Context(), 0)).Stores)
	maps.DeleteFunc(stores, func(_ string, s *Entry) bool { return s.Serves() })
	return strings.Join(slices.Sorted(maps.Keys(stores)), " ")
}

// rewinder is a catalog in Postgres that has the stores a and b, and can go back to that state.
type rewinder struct {
	t      *testing.T
	server *pg.Server
	schema string
}

func (r rewinder) open() Catalog {
	c := must(OpenPostgres(r.t.Context(), func() (*pgconn.Config, error) { return pgconn.ParseConfig(r.server.URL("postgres")) }, r.schema))
	r.t.Cleanup(func() { c.Close() })
	return c
}

func (r rewinder) sql(text string) {
	must(r.server.Query(r.t.Context(), "SET search_path = "+pgclient.Quote(r.schema)+"; "+text))
}

func (r rewinder) goBack() {
	r.sql("TRUNCATE catalog, catalog_stores; INSERT INTO catalog TABLE head; INSERT INTO catalog_stores TABLE entries")
}

// asEarlierRelease changes the catalog as a host does that knows no lineage. Without an entry it only spends a version.
func (r rewinder) asEarlierRelease(versions int, s *Entry) {
	r.sql(fmt.Sprintf("UPDATE catalog SET version = version + %d, stamp = '%s'", versions, rand.Text()))
	if s != nil {
		r.sql(fmt.Sprintf("UPDATE catalog_stores SET version = c.version, stamp = c.stamp, entry = '\\x%x' FROM catalog c WHERE name = '%s'",
			must(encode(s.Name, s)), s.Name))
	}
}

func TestPostgresGoesBack(t *testing.T) {
	slow.Test(t)
	server := pg.Run(t, pg.Options{})
	for i, c := range []struct {
		name, want string
		play       func(r rewinder, witness Catalog)
	}{
		{"a change", "a", func(r rewinder, w Catalog) { put(r.t, w, "a", active("a", 2)); r.goBack() }},
		{"a purge and a creation", "a c", func(r rewinder, w Catalog) { put(r.t, w, "a", nil); put(r.t, w, "c", active("c", 1)); r.goBack() }},
		{"a change that was undone", "", func(r rewinder, w Catalog) {
			put(r.t, w, "a", active("a", 2))
			put(r.t, w, "a", active("a", 1))
			r.goBack()
		}},
		{"the counter looks current", "a", func(r rewinder, w Catalog) {
			put(r.t, w, "a", active("a", 2))
			r.goBack()
			fresh := r.open()
			for _, s := range []*Entry{active("b", 5), active("c", 5), active("a", 5)} {
				put(r.t, fresh, s.Name, s)
			}
		}},
		{"the witness makes the next change", "a", func(r rewinder, w Catalog) {
			put(r.t, w, "a", active("a", 2))
			r.goBack()
			put(r.t, w, "b", active("b", 2))
		}},
		{"the hold is lost too", "a", func(r rewinder, w Catalog) {
			put(r.t, w, "a", active("a", 2))
			r.goBack()
			heldIn(r.t, w)
			r.goBack()
		}},
		{"the old primary comes back", "", func(r rewinder, w Catalog) {
			put(r.t, w, "a", active("a", 2))
			put(r.t, w, "b", nil)
			put(r.t, w, "c", active("c", 1))
			r.sql("CREATE TABLE newer_head AS TABLE catalog; CREATE TABLE newer_entries AS TABLE catalog_stores")
			r.goBack()
			heldIn(r.t, w)
			r.sql("DROP TABLE head, entries; ALTER TABLE newer_head RENAME TO head; ALTER TABLE newer_entries RENAME TO entries")
			r.goBack()
		}},
		{"another host has accepted the loss", "", func(r rewinder, w Catalog) {
			put(r.t, w, "a", active("a", 2))
			other := r.open()
			r.goBack()
			accepted := *must(other.Read(r.t.Context(), 0)).Stores["a"]
			accepted.WentBack = nil
			put(r.t, other, "a", &accepted)
		}},
		{"only the entries are put back, and a later host makes a change", "a b", func(r rewinder, w Catalog) {
			put(r.t, w, "a", active("a", 2))
			put(r.t, w, "b", nil)
			r.sql("TRUNCATE catalog_stores; INSERT INTO catalog_stores TABLE entries")
			put(r.t, r.open(), "c", active("c", 1))
		}},
		{"an earlier release has noticed first", "a", func(r rewinder, w Catalog) {
			put(r.t, w, "a", active("a", 2))
			r.goBack()
			r.asEarlierRelease(2, nil)
		}},
		{"an earlier release has noticed a lost creation", "c", func(r rewinder, w Catalog) {
			put(r.t, w, "c", active("c", 1))
			r.goBack()
			r.asEarlierRelease(2, nil)
		}},
		{"an earlier release only makes a change", "", func(r rewinder, _ Catalog) { r.asEarlierRelease(1, active("a", 2)) }},
		{"the witness has only missed many changes", "", func(r rewinder, _ Catalog) {
			other := r.open()
			put(r.t, other, "b", nil)
			for n := range maxAncestors + 1 {
				put(r.t, other, "a", active("a", int64(n)))
			}
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := rewinder{t, server, fmt.Sprint("It's case ", i)} // the name needs quotes
			witness := r.open()
			put(t, witness, "a", active("a", 1))
			put(t, witness, "b", active("b", 1))
			r.sql("CREATE TABLE head AS TABLE catalog; CREATE TABLE entries AS TABLE catalog_stores")
			c.play(r, witness)
			if got, later := heldIn(t, witness), heldIn(t, r.open()); got != c.want || later != c.want {
				t.Errorf("the witness holds %q, and a later host %q. Want %q", got, later, c.want)
			}
		})
	}
}

func TestDirGoesBack(t *testing.T) {
	dir := t.TempDir()
	file := func(name string) string { return filepath.Join(dir, datadir.Catalog, name+entrySuffix) }
	c := must(OpenDir(dir))
	for _, name := range []string{"changed", "removed", "rewritten", "torn"} {
		put(t, c, name, active(name, 2))
	}
	write := func(s *Entry) { must(0, os.WriteFile(file(s.Name), must(encode(s.Name, s)), 0o600)) }
	write(active("rewritten", 2))
	must(0, os.Truncate(file("torn"), 10))
	must(0, os.Remove(file("removed")))
	write(active("changed", 1))
	await.Until(t, "the holds", func() bool { return heldIn(t, c) == "changed removed" })
	write(active("removed", 2))
	write(active("torn", 2))
	write(active("purged", 1))
	must(0, c.Close())
	c = must(OpenDir(dir))
	defer c.Close()
	if got := heldIn(t, c); got != "changed purged" {
		t.Errorf("after a restart: %q", got)
	}
}

func TestEarlierReleaseReadsHoldAsSuspension(t *testing.T) {
	for _, held := range []*Entry{
		{Name: "a", State: Active, Lost: 5},
		{Name: "a", State: Active, WentBack: &WentBack{Seen: active("a", 1), Since: time.Unix(5, 0).UTC()}},
		{Name: "a", State: Suspended, Lost: 5},
	} {
		data := must(encode("a", held))
		if got := must(decode("a", data)); !reflect.DeepEqual(got, held) || !bytes.Contains(data, []byte(`"location":"","state":"suspended"`)) {
			t.Errorf("got %+v from %s", got, data)
		}
	}
}

func FuzzLineage(f *testing.F) {
	f.Add(int64(9), parseLineage(8, "AAAAAAAAAAAA L1 7:B 3:C").child())
	f.Add(int64(9), "it's L1 8:x' 7:B")
	f.Fuzz(func(t *testing.T, version int64, stamp string) {
		l := parseLineage(version, stamp)
		child := l.child()
		if strings.ContainsAny(child, `'\{`) || len(l) > maxAncestors+1 {
			t.Fatalf("%q has the child %q", stamp, child)
		}
		if version+1 > version && !slices.Equal(parseLineage(version+1, child)[1:], l[:min(len(l), maxAncestors)]) {
			t.Fatalf("%q does not descend from %v", child, l)
		}
	})
}
