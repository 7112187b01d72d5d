package takeover

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// served is a store with its Keeper. The test makes the rounds.
type served struct {
	*Keeper
	t   *testing.T
	log *testlog.Log
	// kill stops the store, and leaves the file as a crash does.
	kill func()
}

// tryServe does what a server does at its start.
func tryServe(t *testing.T, o Options) (*served, error) {
	s := &served{t: t, log: new(testlog.Log)}
	o.Logger = s.log.Logger()
	dir, err := Run(t.Context(), o)
	if err != nil {
		return nil, err
	}
	log, err := datastore.ReopenSQLite(t.Context(), sqlite.Options{Path: datadir.Database.In(dir), Logger: o.Logger})
	assert.OK(t, err)
	observers := []sqllog.Observer{func(u sqllog.Update) { s.Observe(u) }}
	store, err := sqllog.Open(t.Context(), sqllog.Options{Log: log, Logger: o.Logger, Lineage: true, Observers: observers})
	assert.OK(t, err)
	s.Keeper = NewKeeper(o, store)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = store.Run(ctx) })
	s.kill = sync.OnceFunc(func() {
		s.file.closeFile()
		cancel()
		running.Wait()
		assert.OK(t, log.Close())
	})
	t.Cleanup(s.kill)
	s.do(&mvcc.Barrier{}) // a server records its member, which gives the store its lineage
	if err := s.Begin(t.Context()); err != nil {
		s.kill()
		return nil, err
	}
	return s, nil
}

func serve(t *testing.T, d kinetest.Database) *served {
	t.Helper()
	s, err := tryServe(t, options(d))
	assert.OK(t, err)
	return s
}

func (s *served) stop() {
	s.Close()
	s.kill()
}

func (s *served) do(requests ...any) {
	s.t.Helper()
	for _, r := range requests {
		_, err := s.store.Do(sqllog.WithCaller(s.t.Context(), mvcc.ServerItself), r, 0)
		assert.OK(s.t, err)
	}
}

// put writes keys, and then makes a round.
func (s *served) put(keys ...string) *served {
	s.t.Helper()
	for _, key := range keys {
		s.do(&pb.PutRequest{Key: []byte(key), Value: []byte("v")})
	}
	return s.keep()
}

func (s *served) keep() *served {
	s.t.Helper()
	assert.OK(s.t, s.round(s.t.Context(), later))
	return s
}

func (s *served) keys() string {
	var keys []string
	for key := range s.store.Index().Scan(mvcc.Everything, s.store.Index().Rev) {
		keys = append(keys, key)
	}
	return strings.Join(keys, " ")
}

// state describes all that a restore must bring back.
func (s *served) state() string {
	ix := s.store.Index()
	m := ix.Metadata()
	text := fmt.Sprintln(m.Quotas, m.Users, m.Roles, m.AuthRev, m.AuthEnabled, ix.Lineage().Generations, ix.Lineage().Tally)
	for _, l := range m.Leases {
		text += fmt.Sprintln(l.ID, l.TTL)
	}
	for key, v := range ix.Scan(mvcc.Everything, ix.Rev) {
		value, err := s.store.Values(s.t.Context(), []int64{v.Position})
		assert.OK(s.t, err)
		text += fmt.Sprintf("%q=%q %d.%d %d %d %d\n", key, value[0], v.Main, v.Sub, v.Create, v.Count, v.Lease)
	}
	return text
}

// holds returns the name of the condition after a round, or "".
func (s *served) holds() condition.Name {
	_ = s.round(s.t.Context(), later)
	for _, c := range s.Check(s.t.Context()) {
		return c.Name
	}
	return ""
}

func putOp(key string, value []byte, lease int64) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value, Lease: lease}}}
}

var oddKeys = []string{kinetable.CompactName, kinetable.APIRow, "42", "\x00", "a\x00b", "\xff\xfe", "gap-7", "'\"|", strings.Repeat("k", 5000)}

func randomRequest(random *rand.Rand, ix *mvcc.Index) any {
	key := func() string {
		if random.IntN(4) == 0 {
			return oddKeys[random.IntN(len(oddKeys))]
		}
		return fmt.Sprint("/", random.IntN(30))
	}
	value := [][]byte{nil, []byte("7|x"), []byte(fmt.Sprint("\x00\xff", random.Int())), make([]byte, 9000)}[random.IntN(4)]
	lease, name := random.Int64N(4), fmt.Sprint("n", random.IntN(3))
	switch n := random.IntN(12); {
	case lease > 0 && ix.Lease(lease) == nil:
		return &pb.LeaseGrantRequest{ID: lease, TTL: 60 + random.Int64N(3)}
	case n == 0 && lease > 0:
		return &pb.LeaseRevokeRequest{ID: lease}
	case n == 1:
		return &pb.DeleteRangeRequest{Key: []byte(key())}
	case n == 2:
		return &pb.TxnRequest{Success: []*pb.RequestOp{putOp(key(), value, lease), putOp("/t1"+name, value, 0), putOp("/t2", value, lease)}}
	case n == 3 && ix.Compact < ix.Rev:
		return &pb.CompactionRequest{Revision: ix.Rev}
	case n == 4 && ix.Role(name) == nil:
		return &pb.AuthRoleAddRequest{Name: name}
	case n == 4:
		return &pb.AuthRoleDeleteRequest{Role: name}
	case n == 5:
		return &mvcc.Quota{Prefix: "/" + name, Keys: 1000 + random.Int64N(9)}
	}
	return putOp(key(), value, lease).GetRequestPut()
}

// After any history of writes, stops and crashes, a copy of the file restores the store as it was at the last round.
func TestCopyRestoresTheStore(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(87, 2))
	d := kinetest.File(t)
	s := serve(t, d)
	for range 40 {
		for range random.IntN(25) {
			s.do(randomRequest(random, s.store.Index()))
		}
		_, err := s.store.Prune(t.Context(), func(context.Context) error { return nil })
		assert.OK(t, err)
		want, revision := s.state(), s.store.Index().Rev
		copied := kinetest.File(t)
		switch random.IntN(4) {
		case 0:
			s.stop()
			shell(t, "", "cp "+d.File+" "+copied.File)
			checkOpen(t, copied, s.store.Index())
			s = serve(t, d)
		case 1:
			s.kill()
			s = serve(t, d)
			d.Query(t, "VACUUM INTO '"+copied.File+"'")
		default:
			s.keep()
			shell(t, "", "cp "+d.File+" "+copied.File)
		}
		assert.Equal(t, s.store.Index().Rev, revision)
		wantSealed(t, d, true)
		restored := serve(t, copied)
		assert.Equal(t, restored.state(), want)
		assert.Equal(t, restored.store.Index().Compact > revision+999_999_999, true)
		restored.kill()
	}
}

// checkOpen checks that a file is as kine needs it. It creates kine's unique index, in a transaction that it does not commit.
func checkOpen(t *testing.T, d kinetest.Database, ix *mvcc.Index) {
	t.Helper()
	db, err := sql.Open("sqlite3", d.File)
	assert.OK(t, err)
	defer db.Close()
	_, err = db.Exec(`BEGIN; CREATE UNIQUE INDEX u ON kine (name, prev_revision); ROLLBACK`)
	assert.OK(t, err)
	var keys, lowest, top, compact, sequence int64
	assert.OK(t, db.QueryRow(`SELECT count(*) FILTER (WHERE deleted = 0) - 1, MIN(id), MAX(id), (SELECT prev_revision FROM kine WHERE name = 'compact_rev_key'),
		(SELECT seq FROM sqlite_sequence) FROM kine`).Scan(&keys, &lowest, &top, &compact, &sequence))
	assert.Equal(t, [...]int64{keys, lowest, compact, sequence}, [...]int64{ix.Keys(), 1, top, top})
	assert.Equal(t, top > ix.Rev, true)
}

// An idle store writes nothing, whatever else its log gets.
func TestNoWriteWithoutChange(t *testing.T) {
	t.Parallel()
	s := serve(t, kinetest.File(t)).put("/a")
	s.do(&pb.LeaseGrantRequest{ID: 1, TTL: 60})
	before := s.keep().file.record
	s.do(&mvcc.Barrier{}, &pb.CompactionRequest{Revision: 2}, &mvcc.Checkpoint{Leases: []mvcc.Remaining{{ID: 1}}})
	assert.Equal(t, s.keep().file.record, before)
	assert.Equal(t, s.put("/b").file.record.Stamp.Serial, before.Stamp.Serial+1)
}

// whileRunning calls fn in simulated time, with a Keeper that makes its own rounds.
func whileRunning(t *testing.T, fn func(*served, kinetest.Database)) {
	t.Parallel()
	d := kinetest.File(t)
	simtime.Test(t, func(t *testing.T) {
		s := serve(t, d)
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { assert.OK(t, s.Run(ctx)) })
		defer running.Wait()
		defer cancel()
		synctest.Sleep(2 * time.Second)
		fn(s, d)
	})
}

// updates returns how often the file has been updated.
func updates(t *testing.T, d kinetest.Database) int {
	n, err := strconv.Atoi(d.Query(t, "SELECT serial FROM keelson_file"))
	assert.OK(t, err)
	return n
}

func TestChangesReachTheFileWithinASecond(t *testing.T) {
	whileRunning(t, func(s *served, d kinetest.Database) {
		before := updates(s.t, d)
		for i := range 100 {
			s.do(&pb.PutRequest{Key: fmt.Append(nil, i)})
			synctest.Sleep(100 * time.Millisecond)
			assert.Equal(s.t, d.Query(s.t, fmt.Sprint("SELECT count(*) > ", i-10, " FROM kine")), "1")
		}
		synctest.Sleep(time.Second)
		assert.Equal(s.t, d.Query(s.t, "SELECT count(*) FROM kine"), "100")
		assert.Equal(s.t, updates(s.t, d)-before, 11)

		for _, request := range []any{&pb.AuthRoleAddRequest{Name: "r"}, &mvcc.Quota{Prefix: "/", Keys: 9}, &pb.DeleteRangeRequest{Key: []byte("1")}} {
			before = updates(s.t, d)
			s.do(request)
			synctest.Sleep(time.Second)
			assert.Equal(s.t, updates(s.t, d), before+1)
		}
	})
}

func TestHeartbeatsWaitAMinute(t *testing.T) {
	whileRunning(t, func(s *served, d kinetest.Database) {
		keys := []string{"/registry/leases/kube-system/a", "/registry/masterleases/a", "/registry/events/default/a", "compact_rev_key"}
		before := updates(s.t, d)
		for i := range 180 {
			s.do(&pb.LeaseGrantRequest{ID: int64(i + 1), TTL: 15}, &pb.PutRequest{Key: []byte(keys[i%len(keys)])})
			s.do(&pb.CompactionRequest{Revision: s.store.Index().Rev})
			synctest.Sleep(time.Second)
		}
		assert.Equal(s.t, updates(s.t, d)-before, 3)
		synctest.Sleep(time.Minute)
		assert.Equal(s.t, d.Query(s.t, "SELECT revision FROM keelson_file"), fmt.Sprint(s.store.Index().Rev))

		quietSince := s.lastRound
		synctest.Sleep(time.Hour)
		assert.Equal(s.t, s.lastRound, quietSince)
	})
}

func TestQuietKeeperNoticesOtherPrograms(t *testing.T) {
	for _, script := range []string{"cp old state.db", "mv state.db state.db.migrated", "rm -r state.db.keelson"} {
		t.Run(script, func(t *testing.T) {
			whileRunning(t, func(s *served, d kinetest.Database) {
				inDir(s.t, d, "cp state.db old")
				s.do(&pb.PutRequest{Key: []byte("/a")})
				synctest.Sleep(5 * time.Minute)
				inDir(s.t, d, "sleep 0.02; "+script) // the time of a file has a coarse clock
				synctest.Sleep(10 * time.Second)
				found := s.Check(s.t.Context())
				assert.Equal(s.t, len(found), 1)
				assert.Equal(s.t, found[0].Name, condition.KinePutBack)
			})
		})
	}
}

// Erase must not wait for the next round, not even for an event.
func TestEraseWhileRunning(t *testing.T) {
	whileRunning(t, func(s *served, d kinetest.Database) {
		event := []byte("/registry/events/default/a")
		s.do(&pb.PutRequest{Key: event, Value: []byte("SECRET")})
		synctest.Sleep(2 * time.Minute)
		inDir(s.t, d, "grep -q SECRET state.db")
		s.do(&pb.DeleteRangeRequest{Key: event})
		assert.OK(s.t, s.Erase(s.t.Context()))
		inDir(s.t, d, "! grep -q SECRET state.db state.db-wal")
		assert.Equal(s.t, len(s.Check(s.t.Context())), 0)

		inDir(s.t, d, "mv state.db moved")
		assert.Fails(s.t, s.Erase(s.t.Context()), "no longer the store's")
	})
}

func TestRunRepairsRows(t *testing.T) {
	whileRunning(t, func(s *served, d kinetest.Database) {
		t := s.t
		for i := range 3 {
			s.do(&pb.PutRequest{Key: fmt.Append(nil, i), Value: []byte("v")})
		}
		synctest.Sleep(2 * time.Second)

		// No update reads this row, so only the verification can find the change.
		_, err := d.Try(t, "UPDATE kine SET value = 'w' WHERE id = 2")
		assert.Fails(t, err, "Keelson keeps this table")
		d.Query(t, "UPDATE keelson_keys SET version = 7 WHERE id = 2")
		time.Sleep(firstVerify + 2*checkInterval)
		assert.Equal(t, d.Query(t, "SELECT version FROM keelson_keys"), "1|1|1")
		assert.Equal(t, setAside(t, d, "-damaged-*[0-9]"), 1)
	})
}

// A reader holds up the checkpoint, but no update. After a crash a file without its WAL must not pass for a restore.
func TestReaderHoldsTheFile(t *testing.T) {
	t.Parallel()
	d := kinetest.File(t)
	s := serve(t, d).put("/a")
	hold := func() (release func()) {
		db, err := sql.Open("sqlite3", d.File)
		assert.OK(t, err)
		rows, err := db.Query("SELECT id FROM kine")
		assert.OK(t, err)
		assert.Equal(t, rows.Next(), true)
		return func() { rows.Close(); db.Close() }
	}
	plain := func() string {
		copied := kinetest.File(t)
		shell(t, "", "cp "+d.File+" "+copied.File)
		return serve(t, copied).keys()
	}
	inDir(t, d, "cp state.db old")
	release := hold()
	s.put("/b")
	assert.Equal(t, d.Query(t, "SELECT count(*) FROM kine"), "2")
	assert.Equal(t, plain(), "/a")
	release()
	s.keep()
	assert.Equal(t, plain(), "/a /b")

	defer hold()()
	s.put("/c")
	crashed := kinetest.File(t)
	shell(t, "", fmt.Sprintf("cp %s %s; cp -r %[1]s.keelson* %[4]s/.state* %[3]s", d.File, crashed.File, filepath.Dir(crashed.File), filepath.Dir(d.File)))
	_, err := tryServe(t, options(crashed))
	assert.Fails(t, err, "lost its file -wal")

	// The WAL outlasts a clean stop. It must not turn an older copy into the present file.
	s.stop()
	for file, want := range map[string]string{"old": "/a", "state.db": "/a /b /c"} {
		restored := kinetest.File(t)
		inDir(t, d, fmt.Sprintf("test -s state.db-wal; cp -r . %s; cp %s %s", filepath.Dir(restored.File), file, restored.File))
		assert.Equal(t, serve(t, restored).keys(), want)
	}
}

func TestFileChangesWhileServing(t *testing.T) {
	for script, restarted := range map[string]string{"cp old state.db": "/a", "mv old state.db": "/a", "rm state.db*-* state.db": ""} {
		for _, accept := range []bool{false, true} {
			t.Run(fmt.Sprint(script, " ", accept), func(t *testing.T) {
				t.Parallel()
				d := kinetest.File(t)
				s := serve(t, d).put("/a")
				inDir(t, d, "cp state.db old")
				s.put("/b")
				inDir(t, d, "sleep 0.02; "+script) // the time of a file has a coarse clock
				s.do(&pb.PutRequest{Key: []byte("/c")})
				assert.Equal(t, s.holds(), condition.KinePutBack)
				want := restarted
				if accept {
					assert.OK(t, Accept(t.Context(), options(d)))
					assert.Equal(t, s.holds(), "")
					assert.Equal(t, d.Query(t, "SELECT count(*) FROM kine"), "3")
					want = "/a /b /c"
				}
				s.stop()
				assert.Equal(t, serve(t, d).keys(), want)
			})
		}
	}
}

// A copy that is still being written looks damaged for a moment.
func TestSlowCopyIsNotTakenForDamage(t *testing.T) {
	t.Parallel()
	d := kinetest.File(t)
	s := serve(t, d).put("/a")
	inDir(t, d, "cp state.db old")
	s.put("/b")
	inDir(t, d, "head -c 8192 old >state.db")
	assert.Equal(t, s.holds(), condition.KineUnnoted)
	inDir(t, d, "tail -c +8193 old >>state.db")
	assert.Equal(t, s.holds(), condition.KinePutBack)

	inDir(t, d, "head -c 8192 old >state.db")
	assert.Equal(t, s.holds(), condition.KineUnnoted)
	assert.Equal(t, s.holds(), "")
	assert.Equal(t, d.Query(t, "SELECT count(*) FROM kine"), "2")
}

func TestTurnedOff(t *testing.T) {
	t.Parallel()
	d := kinetest.File(t)
	s := serve(t, d)
	s.do(&pb.PutRequest{Key: []byte("/a"), Value: []byte("SECRET")})
	s.stop()
	off := options(d)
	off.FileOff = true
	serveOff := func() *served {
		s, err := tryServe(t, off)
		assert.OK(t, err)
		return s
	}
	s = serveOff()
	before := s.file.record
	assert.Equal(t, s.put("/b").file.record, before)
	inDir(t, d, "cp state.db old; ! grep -q SECRET state.db state.db-wal")
	s.stop()
	wantSealed(t, d, true)

	inDir(t, d, "cp state.db new; cp old state.db")
	_, err := tryServe(t, off)
	assert.Fails(t, err, "restores nothing")
	alone := kinetest.File(t)
	assert.OK(t, os.Rename(d.File, alone.File))
	_, err = tryServe(t, options(alone))
	assert.Fails(t, err, "its rows were dropped")
	_, err = tryServe(t, off)
	assert.Fails(t, err, "is missing, which may be a reset")
	inDir(t, d, "cp new state.db")

	// Without the variable the copy is on again. After the command it stays off.
	serve(t, d).stop()
	assert.Equal(t, d.Query(t, "SELECT count(*) FROM kine WHERE id > 1 AND deleted = 0"), "2")
	assert.OK(t, Drop(t.Context(), options(d)))
	serveOff().stop()
	serve(t, d).put("/c").stop()
	assert.Equal(t, d.Rows(t), "")

	inDir(t, d, ": >state.db")
	serve(t, d).stop()
	assert.Equal(t, d.Query(t, "SELECT count(*) FROM kine WHERE id > 1 AND deleted = 0"), "3")
}

// Even a file without keys shows that its store has gone back.
func TestOlderStoreBesideEmptiedFile(t *testing.T) {
	t.Parallel()
	d, revision := history(t, false)
	assert.OK(t, Drop(t.Context(), options(d)))
	inDir(t, d, "rm -r state.db.keelson; mv old.keelson state.db.keelson")
	s := serve(t, d)
	raised := s.store.Index().Compact
	assert.Equal(t, raised > revision, true)
	s.stop()
	assert.Equal(t, serve(t, d).store.Index().Rev, raised)
}

func TestFileOff(t *testing.T) {
	for value, want := range map[string]bool{"off": true, " OFF\r": true, "": false} {
		off, err := FileOff([]string{"A=b", FileVariable + "=" + value})
		assert.OK(t, err)
		assert.Equal(t, off, want)
	}
	_, err := FileOff([]string{FileVariable + "=false"})
	assert.Fails(t, err, "must be off or empty")
}
