package takeover

import (
	"fmt"
	"log/slog"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func takenOver(t *testing.T, d kinetest.Database) kinetest.Database {
	d.Fill(t, 3)
	block(t, d)
	run(t, d)
	return d
}

// serve does what a server does at its start. The test may leave out the stop, as a kill does.
func serve(t *testing.T, d kinetest.Database) (conditions *condition.List, stop func()) {
	t.Helper()
	run(t, d)
	w := &watcher{Options: options(d), conditions: condition.NewList(slog.New(slog.DiscardHandler))}
	w.note(t.Context(), func(n *note) { n.Serving = true })
	return w.conditions, func() { w.note(t.Context(), func(n *note) { n.Serving = false }) }
}

func shell(t *testing.T, dir, script string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", script)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
}

// wantFinding checks what two starts find, and that Accept ends it.
func wantFinding(t *testing.T, d kinetest.Database, want finding) {
	t.Helper()
	for range 2 {
		if want == putBack {
			_, err := Run(await.Context(t), options(d))
			assert.Fails(t, err, "keelson kine accept")
			continue
		}
		conditions, stop := serve(t, d)
		assert.Equal(t, conditions.Holds(condition.KinePutBack), want == changed)
		stop()
	}
	if want != untouched {
		assert.OK(t, Accept(await.Context(t), options(d)))
		wantFinding(t, d, untouched)
	}
}

func TestCopyPutBack(t *testing.T) {
	// The copies are made while the server runs. A write within one tick of the clock would leave the file's time as it is.
	const later = "; touch -d tomorrow db/state.db"
	for script, want := range map[string]struct{ stopped, killed finding }{
		"cp by-sqlite db/state.db":                        {putBack, putBack},
		"mv whole/state.db db":                            {putBack, putBack},
		"cp whole/state.db db" + later:                    {putBack, changed},
		"cp before-the-start db/state.db":                 {putBack, putBack},
		":" + later:                                       {untouched, changed},
		"chmod -R go-rwx db":                              {},
		"rm -r db; mv whole db":                           {},
		"rm -r db; cp -a whole db":                        {},
		"cp -a whole/. db":                                {},
		"cp -r whole/. db" + later:                        {},
		"rm -r db; mv whole db; cp by-sqlite db/state.db": {},
		": >db/state.db":                                  {},
		"echo >db/state.db.keelson/member/kine-note-v1":   {},
	} {
		for _, killed := range []bool{false, true} {
			t.Run(fmt.Sprint(script, " ", killed), func(t *testing.T) {
				t.Parallel()
				dir := shortdir.New(t)
				shell(t, dir, "mkdir db")
				d := takenOver(t, kinetest.Database{File: dir + "/db/state.db"})
				d.Query(t, "PRAGMA journal_mode = WAL")
				shell(t, dir, "cp db/state.db before-the-start")
				_, stop := serve(t, d)
				d.Query(t, "VACUUM INTO '"+dir+"/by-sqlite'")
				shell(t, dir, "cp -a db whole")
				found := want.killed
				if !killed {
					stop()
					found = want.stopped
				}
				shell(t, dir, script)
				wantFinding(t, d, found)
			})
		}
	}
}

// An operator, or the kubelet, sets the owner or mode of the whole directory after a restore.
func TestCopyPutBackWithChmod(t *testing.T) {
	t.Parallel()
	d := takenOver(t, kinetest.File(t))
	if birthTime(d.File) == 0 {
		t.Skip("the file system has no birth times")
	}
	serve(t, d)
	shell(t, filepath.Dir(d.File), "cp state.db a; mv a state.db; sleep 0.05; chmod -R u+w .")
	wantFinding(t, d, putBack)
}

func TestCopyPutBackWhileServing(t *testing.T) {
	t.Parallel()
	d := takenOver(t, kinetest.File(t))
	simtime.Test(t, func(t *testing.T) {
		conditions := condition.NewList(slog.New(slog.DiscardHandler))
		stop := Watch(t.Context(), options(d), conditions)
		defer stop()
		holds := func(want bool) {
			t.Helper()
			time.Sleep(3 * watchInterval)
			assert.Equal(t, conditions.Holds(condition.KinePutBack), want)
		}
		shell(t, filepath.Dir(d.File), "cp state.db a; cp a b; touch -d yesterday a")
		holds(false)
		shell(t, filepath.Dir(d.File), "mv a state.db")
		holds(true)
		assert.OK(t, Accept(t.Context(), options(d)))
		holds(false)
		shell(t, filepath.Dir(d.File), "cp b state.db")
	})
	wantFinding(t, d, putBack)
}

func TestTablePutBack(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	d := takenOver(t, kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")})
	// reload does what reading a dump does to a table.
	reload := func(table string) {
		d.Query(t, "CREATE TABLE dumped AS TABLE "+table)
		d.Query(t, strings.Replace("DROP TABLE "+table, "DROP TABLE kine", d.DropSealed(), 1))
		d.Query(t, "ALTER TABLE dumped RENAME TO "+table)
	}
	for range 2 {
		d.Query(t, "VACUUM (FULL, FREEZE) keelson_v2_kine, keelson_note_v1")
		run(t, d)
		reload("kine")
		_, err := Run(await.Context(t), options(d))
		assert.Fails(t, err, "keelson kine accept")
		assert.OK(t, Accept(await.Context(t), options(d)))
		run(t, d)

		reload("kine") // a dump of the whole database
		reload("keelson_note_v1")
		run(t, d)
	}

	// The store is restored too, but the note is not: the operator follows the remedy, or the dump is older than the note.
	reload("kine")
	d.Query(t, "DROP SCHEMA keelson CASCADE")
	assert.OK(t, options(d).withLock(await.Context(t), func(s *tableAndStore) error { return s.makeStore(await.Context(t)) }))
	run(t, d)
	reload("kine")
	_, err := Run(await.Context(t), options(d))
	assert.Fails(t, err, "keelson kine accept")
}
