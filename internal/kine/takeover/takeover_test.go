package takeover

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

const insert = `INSERT INTO kine VALUES (5, '/new', 1, 0, 0, 0, 0, 'v', NULL)`

func options(d kinetest.Database) Options {
	return Options{File: d.File, Postgres: postgres.Options{URL: d.URL}, Logger: slog.New(slog.DiscardHandler)}
}

func at(t *testing.T, d kinetest.Database, fn func(*tableAndStore) error) {
	t.Helper()
	assert.OK(t, options(d).withLock(await.Context(t), fn))
}

// block sets the phase of the table to kinetable.Copying. Run then skips its slow check for a running kine.
func block(t *testing.T, d kinetest.Database) {
	at(t, d, func(s *tableAndStore) error { return s.table.Block(t.Context()) })
}

func run(t *testing.T, d kinetest.Database) string {
	t.Helper()
	name, err := Run(await.Context(t), options(d))
	assert.OK(t, err)
	return name
}

// state is one of the startup states that takeover.go lists.
type state struct {
	phase kinetable.Phase
	store bool
}

func stateOf(t *testing.T, d kinetest.Database) (got state) {
	at(t, d, func(s *tableAndStore) error {
		got = state{s.status.Phase, s.hasStore}
		return nil
	})
	return got
}

func TestStartupStatesInPostgres(t *testing.T) {
	slow.Test(t)
	const free, copying, owned = kinetable.Free, kinetable.Copying, kinetable.Owned
	for _, c := range []struct {
		name string
		state
		sql, refusal string
	}{
		{"first start", state{free, false}, "", ""},
		{"crash during the copy", state{copying, false}, "", ""},
		{"crash after the copy", state{copying, true}, "", ""},
		{"later start", state{owned, true}, "", ""},
		{"table grown", state{owned, true}, "UPDATE keelson_takeover SET revision = 3", "written or replaced"},
		{"table dropped", state{owned, true}, "DROP TABLE kine", "was dropped"},
		{"store lost", state{owned, false}, "", "is missing"},
		{"table replaced", state{free, true}, "", "written or replaced"},
		{"table emptied", state{free, true}, "DELETE FROM kine", "was dropped"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			d := kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}
			d.Fill(t, 3)
			block(t, d)
			if c.store {
				run(t, d)
			}
			d.Query(t, fmt.Sprint("UPDATE keelson_takeover SET phase = ", c.phase))
			if c.phase == free {
				at(t, d, func(s *tableAndStore) error { return s.table.Unblock(t.Context()) })
			}
			if c.sql != "" {
				d.Query(t, strings.Replace(c.sql, "DROP TABLE kine", d.DropSealed(), 1))
			}
			assert.Equal(t, stateOf(t, d), c.state)
			o, log := options(d), new(testlog.Log)
			o.Logger = log.Logger()
			_, err := Run(await.Context(t), o)
			if c.refusal != "" {
				assert.Fails(t, err, c.refusal)
				assert.Equal(t, stateOf(t, d), c.state)
				_, err = Release(await.Context(t), o)
				assert.Fails(t, err, "--yes")
				assert.Equal(t, stateOf(t, d), c.state)
				o.AcceptLoss = true
				_, err = Release(await.Context(t), o) // Release must work, because each of these errors recommends it
				assert.OK(t, err)
				assert.Equal(t, stateOf(t, d), state{})
				return
			}
			assert.OK(t, err)
			assert.Equal(t, stateOf(t, d), state{owned, true})
			assert.Equal(t, log.Has("is copied") != nil, c.store)
			_, err = d.Try(t, insert)
			assert.Fails(t, err, "keelson kine release")
		})
	}
}

func startTogether(t *testing.T, d kinetest.Database) {
	d.Fill(t, 3)
	rows, o, log := d.Rows(t), options(d), new(testlog.Log)
	o.Logger = log.Logger()
	var g errgroup.Group
	for range 3 {
		g.Go(func() error {
			_, err := Run(await.Context(t), o)
			return err
		})
	}
	assert.OK(t, g.Wait())
	assert.Equal(t, strings.Count(log.String(), "is copied"), 1)
	for _, write := range []string{insert, "UPDATE kine SET lease = 1", "DELETE FROM kine"} {
		_, err := d.Try(t, write)
		assert.Fails(t, err, "keelson kine release")
	}
	assert.Equal(t, d.Rows(t), rows)
	_, err := Release(await.Context(t), o)
	assert.OK(t, err)
	d.Query(t, insert)
}

func TestStartTogether(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, startTogether)
}

func TestThroughPgbouncer(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	b, err := pg.StartBouncer(t.Context(), pg.Run(t, pg.Options{}), pg.BouncerOptions{})
	assert.OK(t, err)
	defer b.Close()
	startTogether(t, kinetest.Database{URL: b.URL("postgres")})
}

func TestEveryReleaseKeepsItsStore(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		d.Fill(t, 3)
		stores := map[string]bool{}
		for range 3 {
			block(t, d)
			run(t, d)
			r, err := Release(await.Context(t), options(d))
			assert.OK(t, err)
			want := Released{WasBlocked: true, Revision: 4, Store: r.Store}
			if d.File != "" {
				want.Lacks = lacksAll
			}
			assert.Equal(t, r, want)
			stores[r.Store] = true
		}
		assert.Equal(t, len(stores), 3)
		r, err := Release(await.Context(t), options(d))
		assert.OK(t, err)
		assert.Equal(t, r, Released{Revision: 4})
	})
}

// faultyStore changes the entries before they are written to the draft, which is the new store under a temporary name.
type faultyStore struct {
	location
	change func([]drivers.Entry) []drivers.Entry
}

func (f faultyStore) create(ctx context.Context, fill func(*datastore.Draft) error) error {
	return f.location.create(ctx, func(draft *datastore.Draft) error {
		open := draft.Open
		draft.Open = func(ctx context.Context, readOnly bool) (datastore.DraftLog, error) {
			log, err := open(ctx, readOnly)
			return faultyDraft{log, f}, err
		}
		return fill(draft)
	})
}

type faultyDraft struct {
	datastore.DraftLog
	faultyStore
}

func (f faultyDraft) Append(ctx context.Context, end drivers.End, b *drivers.Batch) error {
	b.Entries = f.change(b.Entries)
	return f.DraftLog.Append(ctx, end, b)
}

func TestFailedTakeoverUnblocksTable(t *testing.T) {
	slow.Test(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		d.Fill(t, 3)
		ctx, cancel := context.WithCancel(await.Context(t))
		defer cancel()
		for _, fault := range []string{"lost row", "altered row", "interrupt"} {
			block(t, d)
			at(t, d, func(s *tableAndStore) error {
				s.store = faultyStore{s.store, func(e []drivers.Entry) []drivers.Entry {
					switch i := slices.IndexFunc(e, func(e drivers.Entry) bool { return string(e.Value) == "v" }); fault {
					case "lost row":
						return slices.Delete(e, i, i+1)
					case "altered row":
						e[i].Value = []byte("w")
					default:
						cancel()
					}
					return e
				}}
				start := s.takeOver
				if d.File != "" {
					start = s.startOnFile
				}
				if err := start(ctx); !errors.Is(err, datastore.ErrDiffers) && !errors.Is(err, context.Canceled) {
					t.Errorf("%s: got the error %v", fault, err)
				}
				return nil
			})
			assert.Equal(t, stateOf(t, d), state{})
		}
		d.Query(t, "UPDATE kine SET name = '' WHERE id = 3")
		block(t, d)
		_, err := Run(await.Context(t), options(d))
		assert.Equal(t, errors.Is(err, kinetable.ErrDamaged), true)
		assert.Equal(t, stateOf(t, d), state{})
	})
}

// The verification must fail if the copy is intact but differs from kine's table, as it would after a conversion bug.
func TestVerificationComparesCopyWithTable(t *testing.T) {
	for change, equal := range map[string]bool{
		"SELECT 1": true, insert: false, "DELETE FROM kine WHERE id = 3": false, "UPDATE kine SET value = 'w' WHERE id = 3": false,
		"UPDATE kine SET name = '/x' WHERE id = 3": false, "UPDATE kine SET lease = 9 WHERE id = 3": false,
	} {
		d, ctx := kinetest.File(t), await.Context(t)
		d.Fill(t, 3)
		at(t, d, func(s *tableAndStore) error {
			c := &copier{tableAndStore: s, settings: keptSettings{Metadata: new(mvcc.Metadata)}}
			write := func(w *datastore.Writer) error {
				assert.OK(t, s.table.View(ctx, func(v *kinetable.View) error { return c.write(ctx, v, w) }))
				return nil
			}
			compare := func(log *datastore.Reader) error {
				d.Query(t, change)
				if err := s.table.View(ctx, func(v *kinetable.View) error { return c.compare(ctx, v, log) }); (err == nil) != equal {
					t.Errorf("after %s the proof returns %v", change, err)
				}
				return nil
			}
			return s.createStore(ctx, func(draft *datastore.Draft) error { return draft.Fill(ctx, write, compare) })
		})
	}
}

func TestSchemasAreIndependent(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	public := kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}
	names := map[string]bool{run(t, public): true}
	for _, name := range []string{"a", `"B.b"`, strings.Repeat("c", 63)} {
		public.Query(t, "CREATE SCHEMA "+name)
		d := kinetest.Database{URL: public.URL + "&search_path=" + url.QueryEscape(name+",public")}
		assert.Equal(t, stateOf(t, d), state{})
		names[run(t, d)] = true
		_, err := Release(await.Context(t), options(d))
		assert.OK(t, err)
		d.Query(t, insert)
		_, err = public.Try(t, insert)
		assert.Fails(t, err, "keelson kine release")
		assert.Equal(t, stateOf(t, public), state{kinetable.Owned, true})
	}
	assert.Equal(t, len(names), 4)
}

func TestFileLinkedOrRemoved(t *testing.T) {
	d, link := kinetest.File(t), kinetest.File(t)
	store := run(t, d)
	assert.Equal(t, filepath.Dir(store), filepath.Dir(d.File))
	assert.OK(t, os.Symlink(d.File, link.File))
	assert.Equal(t, run(t, link), store)
	assert.OK(t, os.Remove(d.File))
	assert.Equal(t, run(t, link), store)
	assert.Equal(t, setAside(t, d, ".keelson-replaced-*"), 1)
}

// A takeover must succeed while the program starts child processes. Between fork and exec, each child holds the program's file locks.
func TestTakeoverWhileProcessForks(t *testing.T) {
	slow.Test(t)
	var g errgroup.Group
	for range 4 {
		g.Go(func() (err error) {
			for err == nil && t.Context().Err() == nil {
				err = exec.Command("true").Run()
			}
			return err
		})
	}
	t.Cleanup(func() { assert.OK(t, g.Wait()) })
	for range 30 {
		run(t, kinetest.File(t))
	}
}

// The takeover must not put the store in the schema that is named after the role. Postgres searches that schema first, so the store
// would hide kine's table.
func TestRoleNamedKeelson(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	admin := kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}
	admin.Query(t, "CREATE ROLE keelson SUPERUSER")
	d := kinetest.Database{URL: admin.URL + "&role=keelson"}
	d.Fill(t, 3)
	rows := d.Rows(t)
	block(t, d)
	store := run(t, d)
	assert.Equal(t, run(t, d), store)
	assert.Equal(t, d.Rows(t), rows)
	// Create an empty store in the role's own schema, as a server without a takeover does. Run must then fail.
	log, err := postgres.Open(await.Context(t), options(d).Postgres)
	assert.OK(t, err)
	assert.OK(t, log.Close())
	_, err = Run(await.Context(t), options(d))
	assert.Fails(t, err, "hides kine's table")
	d.URL += "&search_path=public"
	assert.Equal(t, run(t, d), store)
	r, err := Release(await.Context(t), options(d))
	assert.OK(t, err)
	assert.Equal(t, r.Revision, 4)
	d.Query(t, insert)
}

func TestNoEmptyStoreBesideAnother(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	inside := kinetest.Database{File: filepath.Join(run(t, kinetest.File(t)), "state.db")}
	_, err := Run(await.Context(t), options(inside))
	assert.Fails(t, err, "is a data directory")
	_, err = Run(await.Context(t), options(inside)) // the first attempt created kine's file; Run must still fail
	assert.Fails(t, err, "is a data directory")
	_, err = datadir.DatabasePath(filepath.Dir(filepath.Dir(inside.File)))
	assert.Fails(t, err, "is kine's directory")

	d := kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}
	log, err := postgres.Open(await.Context(t), options(d).Postgres)
	assert.OK(t, err)
	assert.OK(t, log.Close())
	d.Query(t, "CREATE SCHEMA a")
	_, err = Run(await.Context(t), options(kinetest.Database{URL: d.URL + "&search_path=a"}))
	assert.Fails(t, err, "rename the schema to keelson_a")
	assert.Equal(t, run(t, kinetest.Database{URL: d.URL + "&search_path=keelson"}), "keelson")
	assert.Equal(t, run(t, d), "keelson")
}
