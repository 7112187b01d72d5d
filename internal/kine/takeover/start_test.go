package takeover

import (
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/kine/statefile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

func shell(t *testing.T, dir, script string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", script)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
}

func inDir(t *testing.T, d kinetest.Database, script string) {
	t.Helper()
	shell(t, filepath.Dir(d.File), script)
}

// setAside counts the files whose name is that of kine's file with a suffix.
func setAside(t *testing.T, d kinetest.Database, suffix string) int {
	names, err := filepath.Glob(d.File + suffix)
	assert.OK(t, err)
	return len(names)
}

// history leaves a stopped or killed store with the keys /a and /b, and the copies "old" and "old.keelson" from before /b.
func history(t *testing.T, killed bool) (d kinetest.Database, revision int64) {
	d = kinetest.File(t)
	s := serve(t, d).put("/a")
	inDir(t, d, "cp state.db old")
	s.stop()
	inDir(t, d, "cp -r state.db.keelson old.keelson")
	if s = serve(t, d).put("/b"); !killed {
		s.Close()
	}
	s.kill()
	return d, s.store.Index().Rev
}

// Each case changes the directory of history. A start then serves some keys, or is refused until an operator has chosen.
func TestStartAfterChange(t *testing.T) {
	const oldStore = "rm -r state.db.keelson; mv old.keelson state.db.keelson"
	const unrecorded = "; rm state.db.keelson/member/kine-record-v1" // as after keelson restore
	for _, c := range []struct {
		script, keys string
		raised       bool
		// A refusal says this. Afterwards accept serves keys, and release serves released.
		refusal, released string
		aside             string
	}{
		{script: ":", keys: "/a /b"},
		{script: "mkdir x; cp -r state.db* x; rm -r state.db*; mv x/* .", keys: "/a /b"},
		{script: "cp old state.db", keys: "/a", raised: true, aside: ".keelson-replaced-*"},
		{script: "rm state.db* || :; cp old state.db", keys: "/a", raised: true},
		{script: "rm -r state.db.keelson", keys: "/a /b", raised: true},
		{script: "rm state.db", keys: "", raised: true, aside: ".keelson-replaced-*"},
		{script: "touch -r state.db time; echo damage >state.db; touch -r time state.db", keys: "/a /b", aside: "-damaged-*[0-9]"},
		{script: "touch -r state.db time; truncate -s 8192 state.db; touch -r time state.db", keys: "/a /b", aside: "-damaged-*[0-9]"},
		{script: oldStore + unrecorded, keys: "/a", raised: true, aside: "-replaced-*[0-9]"},
		{script: "rm state.db" + unrecorded, keys: "/a /b"},
		{script: "cp old state.db" + unrecorded, keys: "/a /b"},
		{script: "rm state.db .state.db.keelson.place-v1", refusal: "is missing", keys: "/a /b", released: ""},
		{script: ": >state.db", refusal: "is empty", keys: "/a /b", released: ""},
		{script: oldStore, refusal: "has writes that the store lacks", keys: "/a", raised: true, released: "/a /b"},
		{script: "echo >state.db.keelson/member/kine-record-v1", refusal: "may have been replaced", keys: "/a /b", released: "/a /b"},
		{script: "sed 's,/a,/x,' old >state.db", refusal: "differ from their checksum", keys: "/a /b", released: "/x"},
	} {
		for _, killed := range []bool{false, true} {
			t.Run(fmt.Sprint(c.script, " ", killed), func(t *testing.T) {
				t.Parallel()
				changed := func() (kinetest.Database, int64) {
					d, revision := history(t, killed)
					inDir(t, d, c.script)
					if c.refusal != "" {
						_, err := tryServe(t, options(d))
						for _, text := range []string{c.refusal, "keelson kine accept", "keelson kine release"} {
							assert.Fails(t, err, text)
						}
					}
					return d, revision
				}
				d, revision := changed()
				if c.refusal != "" {
					_, err := Release(t.Context(), options(d))
					assert.OK(t, err)
					released := serve(t, d)
					assert.Equal(t, released.keys(), c.released)
					assert.Equal(t, released.store.Index().Rev >= revision, true)
					d, _ = changed()
					assert.OK(t, Accept(t.Context(), options(d)))
					wantSealed(t, d, true)
				}
				for range 2 {
					s := serve(t, d)
					assert.Equal(t, s.keys(), c.keys)
					assert.Equal(t, s.store.Index().Compact > revision, c.raised)
					assert.Equal(t, d.Query(t, "SELECT count(*) FROM kine"), fmt.Sprint(len(strings.Fields(c.keys))))
					s.stop()
				}
				if c.aside != "" {
					assert.Equal(t, setAside(t, d, c.aside), 1)
				}
			})
		}
	}
}

// Each restore begins above all earlier ones, and gives up the writes of the store that it replaces.
func TestRestoreBackAndForth(t *testing.T) {
	t.Parallel()
	d, revision := history(t, false)
	inDir(t, d, "cp state.db new")
	var replaced lineage.Point
	for _, c := range [][2]string{{"old", "/a"}, {"new", "/a /b"}, {"old", "/a"}} {
		inDir(t, d, "cp "+c[0]+" state.db")
		s := serve(t, d)
		assert.Equal(t, s.keys(), c[1])
		ix := s.store.Index()
		assert.Equal(t, ix.Compact > revision, true)
		if replaced.Known {
			assert.Equal(t, ix.Lineage().Judge(replaced), lineage.Waived)
		}
		s.put("/lost").stop()
		revision, replaced = s.store.Index().Rev, s.store.Index().Lineage().Point()
	}

	// A start that has restored and then failed must not hide the next restore.
	inDir(t, d, "cp new state.db")
	run(t, d)
	inDir(t, d, "cp old state.db")
	assert.Equal(t, serve(t, d).keys(), "/a")
}

// asKine does to an open file what a start of kine does, and then adds some keys.
func asKine(t *testing.T, d kinetest.Database, keys ...string) {
	d.Query(t, "CREATE INDEX IF NOT EXISTS kine_name_index ON kine (name)")
	for _, key := range append([]string{"/registry/health"}, keys...) {
		d.Query(t, "INSERT INTO kine (name, created, deleted, create_revision, prev_revision, lease, value) VALUES ('"+key+"', 1, 0, 0, 0, 0, 'v')")
	}
}

func TestKineRunsInBetween(t *testing.T) {
	t.Parallel()
	d := kinetest.File(t)
	s := serve(t, d).put("/a")
	s.do(&pb.TxnRequest{Success: []*pb.RequestOp{putOp("/b", nil, 0), putOp("/c", nil, 0)}},
		&mvcc.Quota{Prefix: "/", Keys: 100}, &mvcc.FirstRoot{EnableAuth: *mvcc.NewEnableAuth(), Hash: []byte("hash")})
	before := s.state()
	s.stop()
	assert.OK(t, s.log.Has("kine has no users"))

	// kine shows the revisions 4 and 5, but changes no key.
	asKine(t, d)
	s = serve(t, d)
	ix := s.store.Index()
	assert.Equal(t, s.state(), before)
	assert.Equal(t, [...]int64{ix.Rev, ix.Compact}, [...]int64{5, -1})
	s.stop()

	asKine(t, d, "/kine")
	s = serve(t, d)
	now := s.store.Index()
	assert.Equal(t, s.keys(), "/a /b /c /kine /registry/health")
	assert.Equal(t, fmt.Sprint(now.Rev), d.Query(t, "SELECT MAX(id) FROM kine"))
	assert.Equal(t, fmt.Sprint(now.AuthEnabled(), now.Quotas(), now.Metadata().Users), fmt.Sprint(true, ix.Quotas(), ix.Metadata().Users))
	assert.Equal(t, lineage.Compare(ix.Lineage(), now.Lineage()), lineage.Behind)
	assert.Equal(t, setAside(t, d, ".keelson-replaced-*"), 1)
}

// Neither a reset nor an older file may open the store, because a start cannot ask.
func TestNewStoreKeepsTheUsers(t *testing.T) {
	t.Parallel()
	for change, keys := range map[string]string{"rm state.db": "", "cp kept state.db": "/a", "cp kines state.db": "/kine"} {
		d := kinetest.File(t)
		serve(t, d).stop()
		_, err := Release(t.Context(), options(d))
		assert.OK(t, err)
		d.Query(t, "INSERT INTO kine (name, created, deleted, create_revision, prev_revision, lease, value) VALUES ('/kine', 1, 0, 0, 0, 0, 'v')")
		inDir(t, d, "cp state.db kines")
		s := serve(t, d).put("/a")
		s.do(&pb.DeleteRangeRequest{Key: []byte("/kine")})
		s.stop()
		inDir(t, d, "cp state.db kept")

		s = serve(t, d).put("/b")
		s.do(&pb.AuthUserAddRequest{Name: "gone"}, &pb.AuthUserDeleteRequest{Name: "gone"}, &pb.AuthUserAddRequest{Name: "ann"}, &pb.AuthRoleAddRequest{Name: "app"},
			&pb.AuthUserAddRequest{Name: "root"}, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}, mvcc.NewEnableAuth())
		users := func() string {
			m := s.store.Index().Metadata()
			return fmt.Sprint(m.AuthEnabled, m.Users, m.Roles)
		}
		want := users()
		s.stop()
		// The last start shows that the file has got the users too.
		for _, step := range []string{change, "true", "rm -r state.db.keelson"} {
			inDir(t, d, step)
			s = serve(t, d)
			if got := users(); got != want || s.keys() != keys {
				t.Errorf("%s, %s: got the keys %q and %s, want %q and %s", change, step, s.keys(), got, keys, want)
			}
			s.stop()
		}
	}
}

func TestOpenFileIsChanged(t *testing.T) {
	t.Parallel()
	d, revision := history(t, false)
	d.Query(t, "UPDATE sqlite_sequence SET seq = seq + 1000") // vCluster's restore
	s := serve(t, d)
	assert.Equal(t, s.store.Index().Rev, revision+1+1000) // an open file is one revision above its store
	s.stop()

	inDir(t, d, "sleep 0.02") // the time of a file has a coarse clock
	editor, err := sql.Open("sqlite3", d.File)
	assert.OK(t, err)
	_, err = editor.Exec("DELETE FROM kine WHERE name = '/a'")
	assert.OK(t, err)
	for range 2 { // the edit is first in the WAL, and then in the main file
		_, err = tryServe(t, options(d))
		assert.Fails(t, err, "was changed by a program other than kine")
		assert.OK(t, editor.Close())
	}
	_, err = Release(t.Context(), options(d))
	assert.OK(t, err)
	assert.Equal(t, serve(t, d).keys(), "/b")
}

// A server without a Keeper has written the store, and kine has written the file.
func TestBothWereWritten(t *testing.T) {
	t.Parallel()
	d := kinetest.File(t)
	s := serve(t, d).put("/a")
	s.Close()
	s.do(&pb.PutRequest{Key: []byte("/plain")})
	s.kill()
	asKine(t, d, "/kine")
	_, err := tryServe(t, options(d))
	assert.Fails(t, err, "the store has other writes")
	assert.Fails(t, Drop(t.Context(), options(d)), "the store has other writes")
	assert.OK(t, Accept(t.Context(), options(d)))
	assert.Equal(t, serve(t, d).keys(), "/a /plain")
}

// A torn write of the record leaves the one before, and the file is then one update ahead.
func TestRecordIsTorn(t *testing.T) {
	t.Parallel()
	d, _ := history(t, true)
	path := datadir.KineRecord.In(d.File + Suffix)
	whole, err := readRecord(d.File + Suffix)
	assert.OK(t, err)
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	data[whole.Writes%slots*slotBytes+20]++
	assert.OK(t, os.WriteFile(path, data, 0o600))
	torn, err := readRecord(d.File + Suffix)
	assert.OK(t, err)
	assert.Equal(t, torn.Record, statefile.Record{Phase: statefile.Keeping, Stamp: statefile.Stamp{ID: whole.Stamp.ID, Serial: whole.Stamp.Serial - 1}, Settled: whole.Settled - 1})
	assert.Equal(t, serve(t, d).keys(), "/a /b")
}

func TestCommandsNoticeKine(t *testing.T) {
	t.Parallel()
	d, _ := history(t, false)
	asKine(t, d)
	kine, err := sql.Open("sqlite3", d.File)
	assert.OK(t, err)
	defer kine.Close()
	assert.OK(t, kine.Ping())
	assert.Fails(t, Drop(t.Context(), options(d)), "still in use")
	asKine(t, d, "/kine")
	assert.Fails(t, Accept(t.Context(), options(d)), "still in use")
}

func TestLaterFormat(t *testing.T) {
	t.Parallel()
	d, _ := history(t, false)
	d.Query(t, "UPDATE keelson_file SET format = 2")
	_, err := tryServe(t, options(d))
	assert.Fails(t, err, "a later release")
}

// The file has the only copy of /b, so no command may make it one that a start overwrites.
func TestCommandsKeepANewerFile(t *testing.T) {
	t.Parallel()
	d, _ := history(t, false)
	inDir(t, d, "rm -r state.db.keelson; mv old.keelson state.db.keelson")
	assert.Fails(t, Drop(t.Context(), options(d)), "has writes that the store lacks")
}

// A reader has kept the WAL from being emptied. Its pages fit no copy that VACUUM INTO has made, not even one of the same moment.
func TestWALIsNotAppliedToACopy(t *testing.T) {
	t.Parallel()
	d := takenOver(t, kinetest.File(t))
	s := serve(t, d).put("/a")
	d.Query(t, "VACUUM INTO '"+filepath.Dir(d.File)+"/old'")
	s.put("/a")
	statedb.File(d.File).Follow(t)
	s.put("/b")
	d.Query(t, "VACUUM INTO '"+filepath.Dir(d.File)+"/new'")
	for file, want := range map[string]string{"old": "/1 /2 /3 /a", "new": "/1 /2 /3 /a /b", "state.db": "/1 /2 /3 /a /b"} {
		killed := kinetest.File(t)
		inDir(t, d, fmt.Sprintf("test -s state.db-wal; cp -r . %s; cp %s %s", filepath.Dir(killed.File), file, killed.File))
		assert.Equal(t, serve(t, killed).keys(), want)
		assert.Equal(t, setAside(t, killed, "-wal-replaced-*") == 1, file != "state.db")
	}
}

// The store has gone on without a file. Its later writes do not belong into a restore.
func TestRestoreAfterReset(t *testing.T) {
	t.Parallel()
	d := kinetest.File(t)
	s := serve(t, d).put("/a")
	inDir(t, d, "mv state.db old")
	s.do(&pb.PutRequest{Key: []byte("/later")})
	s.stop()
	serve(t, d).stop()
	inDir(t, d, "mv old state.db")
	assert.Equal(t, serve(t, d).keys(), "/a")
}

// A damaged file may have kine's writes, or be a restore. The store must not be served as if nothing had happened.
func TestDamagedAfterKine(t *testing.T) {
	t.Parallel()
	d, _ := history(t, false)
	asKine(t, d, "/kine")
	inDir(t, d, "truncate -s 8192 state.db")
	_, err := tryServe(t, options(d))
	assert.Fails(t, err, "have kine's writes")
	assert.OK(t, Accept(t.Context(), options(d)))
	assert.Equal(t, serve(t, d).keys(), "/a /b")
}

// A backup knows the store by its lineage, so that must go on.
func TestResetContinuesTheLineage(t *testing.T) {
	t.Parallel()
	d := kinetest.File(t)
	before := serve(t, d).put("/a")
	before.stop()
	inDir(t, d, "rm state.db")
	assert.Equal(t, lineage.Compare(before.store.Index().Lineage(), serve(t, d).store.Index().Lineage()), lineage.Behind)
}
