package takeover

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

// killedAfterDelete leaves a file with the keys /a and /b, its copies "plain" and "vacuumed", and a store that has deleted /b since.
func killedAfterDelete(t *testing.T) kinetest.Database {
	d := kinetest.File(t)
	s := serve(t, d)
	d.Query(t, "ANALYZE") // SQLite's own tables do not show that another program writes the file
	s.put("/a", "/b")
	inDir(t, d, "cp state.db plain")
	d.Query(t, "VACUUM INTO '"+filepath.Dir(d.File)+"/vacuumed'")
	s.do(&pb.DeleteRangeRequest{Key: []byte("/b")})
	// A real kill leaves the WAL, and makes no checkpoint.
	inDir(t, d, "cp state.db-wal wal; touch -r state.db time")
	s.kill()
	inDir(t, d, "mv wal state.db-wal; touch -r time state.db; sleep 0.02") // the time of a file has a coarse clock
	return d
}

// The copy has the file's last stamp. The start must not ignore it, and must leave both sides as they are.
func TestCopyFromAfterTheLastUpdate(t *testing.T) {
	for _, script := range []string{
		"cp plain state.db", "cp vacuumed state.db", "mv plain state.db", "rm state.db-wal; cp plain state.db",
		"touch -r state.db plain; mv plain state.db",
	} {
		t.Run(script, func(t *testing.T) {
			t.Parallel()
			for keys, choose := range map[string]func(kinetest.Database) error{
				"/a":    func(d kinetest.Database) error { return Accept(t.Context(), options(d)) },
				"/a /b": func(d kinetest.Database) error { _, err := Release(t.Context(), options(d)); return err },
			} {
				d := killedAfterDelete(t)
				inDir(t, d, script+"; cp state.db put-back")
				for range 2 {
					_, err := tryServe(t, options(d))
					assert.Fails(t, err, "may be a copy that lacks the store's last writes")
				}
				inDir(t, d, "cmp state.db put-back")
				assert.OK(t, choose(d))
				assert.Equal(t, serve(t, d).keys(), keys)
			}
		})
	}
}

func TestTornCopyIsRefused(t *testing.T) {
	for _, script := range []string{"head -c 8192 plain >state.db", "sed 's,/b,/x,' plain >state.db", "echo damage >torn; mv torn state.db"} {
		t.Run(script, func(t *testing.T) {
			t.Parallel()
			d := killedAfterDelete(t)
			inDir(t, d, script)
			_, err := tryServe(t, options(d))
			assert.Fails(t, err, "may be a torn copy")
			assert.OK(t, Accept(t.Context(), options(d)))
			assert.Equal(t, serve(t, d).keys(), "/a")
		})
	}
}

// None of these is a restore, so the store stays, with its last write.
func TestOrdinaryStartAfterKill(t *testing.T) {
	script := func(text string) func(*testing.T, kinetest.Database) {
		return func(t *testing.T, d kinetest.Database) { inDir(t, d, text) }
	}
	for name, change := range map[string]func(*testing.T, kinetest.Database){
		"nothing":           script(":"),
		"a power cut":       script("touch -t 202601010000 state.db; rm -f state.db-shm"),
		"chown":             script("chown $(id -u) state.db; chmod 640 state.db; touch other"),
		"moved and back":    script("mv state.db x; mv x state.db"),
		"copied":            script("mkdir x; cp -r state.db* x; rm -r state.db*; mv x/* ."),
		"copied with times": script("mkdir x; cp -a state.db* x; rm -r state.db*; mv x/* ."),
		"read":              func(t *testing.T, d kinetest.Database) { d.Query(t, "PRAGMA wal_checkpoint(TRUNCATE)") },
		"Litestream":        func(t *testing.T, d kinetest.Database) { statedb.File(d.File).Follow(t)() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := killedAfterDelete(t)
			change(t, d)
			s := serve(t, d)
			assert.Equal(t, s.keys(), "/a")
			assert.Equal(t, s.store.Index().Compact, -1)
		})
	}
}

// Another program's write under a running server must not look like a restore after a later crash.
func TestVacuumWhileServing(t *testing.T) {
	t.Parallel()
	d := kinetest.File(t)
	s := serve(t, d).put("/a")
	inDir(t, d, "sleep 0.02") // the time of a file has a coarse clock
	d.Query(t, "VACUUM")
	d.Query(t, "PRAGMA wal_checkpoint(TRUNCATE)")
	s.keep().do(&pb.PutRequest{Key: []byte("/b")})
	s.kill()
	assert.Equal(t, serve(t, d).keys(), "/a /b")
}

func TestNoRoomNamesItsCause(t *testing.T) {
	t.Parallel()
	d := kinetest.File(t)
	s := serve(t, d).put("/a")
	assert.Equal(t, s.notCurrent(disk.ErrReserve).Plan.Steps()[0].Action, remedy.ActionFreeSpace)

	stopReader := statedb.File(d.File).Follow(t)
	for i := range 3 {
		s.do(&pb.PutRequest{Key: fmt.Append(nil, i), Value: make([]byte, smallUpdate/2)})
	}
	s.keep()
	assert.Fails(t, s.notCurrent(disk.ErrReserve), "keeps a transaction open")

	// The next round gives the space back, although it has nothing to write.
	stopReader()
	s.keep()
	info, err := os.Stat(d.File + "-wal")
	assert.OK(t, err)
	assert.Equal(t, info.Size(), 0)
}
