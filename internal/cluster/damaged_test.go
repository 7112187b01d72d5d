package cluster_test

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// garble changes the text in all files under the member directory whose paths match. It fails if none has the text.
func garble(t *testing.T, dir, pattern, text string) {
	t.Helper()
	found := false
	for _, path := range nt.Must[[]string](t)(filepath.Glob(filepath.Join(dir, "member", pattern))) {
		data := nt.Must[[]byte](t)(os.ReadFile(path))
		found = found || bytes.Contains(data, []byte(text))
		assert.OK(t, os.WriteFile(path, bytes.ReplaceAll(data, []byte(text), bytes.Repeat([]byte("?"), len(text))), 0o600))
	}
	if !found {
		t.Fatalf("%s lacks %q", pattern, text)
	}
}

func garbleHeader(t *testing.T, dir string) { garble(t, dir, "keelson.db", "SQLite format 3") }

// renameKey changes a key in a stopped server's database, and gives the rows valid checksums. The names must have the same length.
func renameKey(t *testing.T, dir, from, to string) {
	path := datadir.Database.In(dir)
	db := nt.Must[*sqlite.Log](t)(sqlite.Open(t.Context(), sqlite.Options{Path: path, ReadOnly: true}))
	bounds := db.Bounds()
	altered, err := sqlite.NewCopy(path+".altered", sqlite.Options{})
	assert.OK(t, err)
	assert.OK(t, db.Rows(t.Context(), 0, bounds.End.Position, func(rows []sqlite.Row) error {
		for i := range rows {
			rows[i].Meta = bytes.ReplaceAll(rows[i].Meta, []byte(from), []byte(to))
			rows[i].Checked = false
		}
		return altered.Write(rows)
	}))
	assert.OK(t, db.Close())
	assert.OK(t, altered.Finish(bounds.Scrubbed, bounds.End))
	assert.OK(t, sqlite.Swap(path, path+".altered"))
}

// restoredCluster returns three servers that have begun with one snapshot, and have written "later". The last one is stopped.
func restoredCluster(t *testing.T, snapshot drivers.BatchID) *nt.Site {
	s := nt.NewSite(t, 3)
	for _, i := range s.All() {
		members{s.Members}.restore(t, i, snapshot)
	}
	s.Start(s.All()...)
	s.Call(2, "all client URLs", func(ctx context.Context, conn *grpc.ClientConn) error { // they prove that a member has run
		r, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
		if slices.ContainsFunc(r.GetMembers(), func(m *pb.Member) bool { return len(m.ClientURLs) == 0 }) {
			return os.ErrNotExist
		}
		return err
	})
	s.Put(2, "later")
	s.WantKeys("later", s.All()...)
	s.Stop(2)
	return s
}

// putAtOnce writes the keys in one batch.
func putAtOnce(s *nt.Site, i int, keys ...string) {
	txn := new(pb.TxnRequest)
	for _, key := range keys {
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}})
	}
	s.Call(i, "a transaction", func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := pb.NewKVClient(conn).Txn(ctx, txn)
		return err
	})
}

func TestDamagedMemberJoinsAnew(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	rejoins := func(t *testing.T, s *nt.Site, i int, keys string) {
		s.AwaitLog(i, "is set aside")
		awaitWhole(s, keys)
		s.AwaitCondition(condition.DamagedMember, 0, i)
		s.AwaitCondition(condition.DataReplaced, 1, i)
		if _, why := datadir.ReplacedDamage(s.Dir[i]); why == "" || strings.Contains(why, "keelson repair") || strings.Contains(why, "add it again") {
			t.Errorf("the warning must have the error, and no advice: %q", why)
		}
		nt.Must[os.FileInfo](t)(os.Stat(filepath.Join(s.Dir[i], "member.removed", "keelson.db")))
		nt.Must[os.FileInfo](t)(os.Stat(filepath.Join(s.Dir[i], "member.removed", "removed"))) // a crash halfway leaves a former server
	}
	after := func(damage func(t *testing.T, dir string)) func(*testing.T) {
		return func(t *testing.T) {
			s := stopped(t, 3)
			damage(t, s.Dir[0])
			s.Start(s.All()...)
			rejoins(t, s, 0, "first")
		}
	}
	bubble.Each(t, map[string]func(*testing.T){
		"the header, and then more": func(t *testing.T) {
			s := stopped(t, 3)
			garbleHeader(t, s.Dir[0])
			s.Start(s.All()...)
			rejoins(t, s, 0, "first")
			s.Fail(0, drivers.ErrCorrupt)
			s.AwaitLog(0, "the damage has come back")
			acceptLoss(t, s, "first", 0)
		},
		"a key": after(func(t *testing.T, dir string) {
			garble(t, dir, "keelson.db", "first")
			garble(t, dir, "raft/*", "first")
		}),
		"a cut file":  after(func(t *testing.T, dir string) { assert.OK(t, os.Truncate(datadir.Database.In(dir), 5000)) }),
		"no Raft log": after(func(t *testing.T, dir string) { assert.OK(t, os.RemoveAll(filepath.Join(dir, "member", "raft"))) }),
		"no Raft log before the first save": func(t *testing.T) {
			s := stopped(t, 3)
			member := filepath.Join(s.Dir[0], "member")
			assert.OK(t, errors.Join(os.RemoveAll(member), os.Mkdir(member, 0o700)))
			assert.OK(t, nt.Must[*sqlite.Log](t)(sqlite.Open(t.Context(), sqlite.Options{Path: datadir.Database.In(s.Dir[0])})).Close())
			s.Start(0)
			s.AwaitLog(0, "Its database is empty") // it does not serve the empty store as a cluster of its own
			s.Start(1, 2)
			rejoins(t, s, 0, "first")
		},
		"an empty Raft log": func(t *testing.T) {
			s := restoredCluster(t, drivers.BatchID{1})
			for range 2 { // the second time, the cluster knows the server by another ID
				members{s.Members}.again(t, 2, drivers.BatchID{1})
				s.Start(2)
				rejoins(t, s, 2, "later")
				s.Stop(2)
			}
		},
		"the initial check": func(t *testing.T) {
			const check = "--feature-gates=InitialCorruptCheck=true"
			s := stopped(t, 3)
			renameKey(t, s.Dir[2], "first", "wrong")
			s.Start(1, 2)
			s.WantKeys("wrong", 2)
			s.StartWith(0, check) // a sound member must not give way
			s.AwaitLog(0, "the server has exited")
			s.Stop(0, 2)
			s.Start(0)
			s.WantKeys("first", 0, 1)
			s.StartWith(2, check)
			rejoins(t, s, 2, "first")
		},
		"rolled back": func(t *testing.T) {
			s := stopped(t, 3)
			copyDir(t, s.Dir[2], s.Dir[2]+".image")
			s.Start(0, 1)
			s.Put(0, "later")
			s.Start(2)
			s.WantKeys("first later", 2)
			s.Stop(2)
			copyDir(t, s.Dir[2]+".image", s.Dir[2])
			s.Start(2)
			awaitWhole(s, "first later") // after an election in between, the member just catches up
		},
	})
}

func TestDamagedMemberKeepsTheNewestCopy(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	keeps := func(t *testing.T, s *nt.Site, i int, why string) {
		t.Helper()
		s.AwaitLog(i, why)
		s.AwaitCondition(condition.DamagedMember, 1, i)
		s.NeverLogged("is set aside", i)
	}
	bubble.Each(t, map[string]func(*testing.T){
		"the others are empty": func(t *testing.T) {
			s := stopped(t, 3)
			s.Empty(0, 1)
			garbleHeader(t, s.Dir[2])
			before := contents(t, filepath.Join(s.Dir[2], "member"))
			s.Start(s.All()...)
			keeps(t, s, 2, "no peer has a leader")
			refused(t, s, datadir.Accept, 2, "no peer has a leader")
			s.AwaitLog(0, "n2 has damaged data")
			if !maps.Equal(before, contents(t, filepath.Join(s.Dir[2], "member"))) {
				t.Error("the damaged files have changed")
			}
		},
		"newer data arrive while it waits": func(t *testing.T) {
			s := stopped(t, 3)
			for _, dir := range s.Dir {
				copyDir(t, dir, dir+".image")
			}
			s.Start(s.All()...)
			s.Put(2, "newest")
			s.Stop(s.All()...)
			copyDir(t, s.Dir[2], s.Dir[2]+".newest")
			for _, dir := range s.Dir {
				copyDir(t, dir+".image", dir)
			}
			garbleHeader(t, s.Dir[2])
			s.Start(2)
			keeps(t, s, 2, "no peer has a leader")
			copyDir(t, s.Dir[2]+".newest", s.Dir[2])
			s.Start(0, 1)
			keeps(t, s, 2, "the files have changed")
		},
		"an empty Raft log, and another snapshot": func(t *testing.T) {
			s := restoredCluster(t, drivers.BatchID{1})
			members{s.Members}.again(t, 2, drivers.BatchID{2})
			s.Start(2)
			keeps(t, s, 2, "leads a different cluster")
			acceptLoss(t, s, "later", 2)
		},
		// Whether Raft puts one history after another depends on the terms. So this test puts the files together.
		"a diverged Raft log": func(t *testing.T) {
			s := stopped(t, 3)
			for _, dir := range s.Dir {
				copyDir(t, dir, dir+".image")
			}
			s.Start(s.All()...)
			s.Put(2, "newest")
			s.Stop(s.All()...)
			newest := nt.Must[[]byte](t)(os.ReadFile(datadir.Database.In(s.Dir[2])))
			for _, dir := range s.Dir {
				copyDir(t, dir+".image", dir)
			}
			s.Start(s.All()...)
			for range 20 {
				putAtOnce(s, 2, "x", "y", "z") // no batch ends where "newest" did
			}
			copyDir(t, filepath.Join(s.Dir[2], "member", "raft"), s.Dir[2]+".raft") // without the note of a clean stop
			s.Stop(2)
			copyDir(t, s.Dir[2]+".raft", filepath.Join(s.Dir[2], "member", "raft"))
			assert.OK(t, os.WriteFile(datadir.Database.In(s.Dir[2]), newest, 0o600))
			s.Start(2)
			s.AwaitLog(2, drivers.ErrDiverged.Error())
			keeps(t, s, 2, "has diverged from the database")
			acceptLoss(t, s, "first x y z", 2)
		},
		"a majority is damaged": func(t *testing.T) {
			s := stopped(t, 3)
			garbleHeader(t, s.Dir[1])
			garbleHeader(t, s.Dir[2])
			s.Start(s.All()...)
			refused(t, s, datadir.RecoverWithLoss, 1, "it cannot recover")
			keeps(t, s, 2, "no peer has a leader")
			refused(t, s, datadir.Recover, 0, "only with --accept-loss")
			order(t, s, datadir.RecoverWithLoss, 0)
			keeps(t, s, 1, "recovered after this data was written")
			keeps(t, s, 2, "recovered after this data was written")
			acceptLoss(t, s, "first", 1, 2)
		},
		"all but one database were rolled back": func(t *testing.T) {
			s := stopped(t, 3)
			s.Start(s.All()...)
			s.WantKeys("first", s.All()...)
			synctest.Wait()
			for _, dir := range s.Dir {
				copyDir(t, dir, dir+".image")
			}
			s.Put(2, "newest")
			s.Stop(s.All()...)
			assert.OK(t, os.Rename(datadir.Database.In(s.Dir[2]), datadir.Database.In(s.Dir[2]+".image")))
			for _, dir := range s.Dir {
				copyDir(t, dir+".image", dir)
			}
			s.Start(s.All()...)
			keeps(t, s, 2, "writes that the cluster lacks")
			acceptLoss(t, s, "first", 2)
		},
		"the others were rolled back": func(t *testing.T) {
			s := stopped(t, 3)
			for _, dir := range s.Dir[:2] {
				copyDir(t, dir, dir+".image")
			}
			s.Start(s.All()...)
			s.Put(2, "newest")
			s.Stop(s.All()...)
			for _, dir := range s.Dir[:2] {
				copyDir(t, dir+".image", dir)
			}
			garbleHeader(t, s.Dir[2])
			s.Start(0, 1)
			for range 20 { // the wrong history is the longer one
				s.Put(0, "other")
			}
			s.Start(2)
			keeps(t, s, 2, "has writes that the cluster lacks")
			s.Stop(2)
			s.Start(2)
			keeps(t, s, 2, "may have writes that the cluster lacks")
			acceptLoss(t, s, "first other", 2)
		},
	})
}
