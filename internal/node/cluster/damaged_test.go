package cluster_test

import (
	"bytes"
	"maps"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/selfmanage"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

// garble changes the text in all files under the member directory whose paths match. It fails if none has the text.
func garble(t *testing.T, dir, pattern, text string) {
	t.Helper()
	found := false
	for _, path := range nt.Must[[]string](t)(filepath.Glob(filepath.Join(dir, "member", pattern))) {
		data := nt.Must[[]byte](t)(os.ReadFile(path))
		found = found || bytes.Contains(data, []byte(text))
		kt.OK(t, os.WriteFile(path, bytes.ReplaceAll(data, []byte(text), bytes.Repeat([]byte("?"), len(text))), 0o600))
	}
	if !found {
		t.Fatalf("%s lacks %q", pattern, text)
	}
}

func garbleHeader(t *testing.T, dir string) { garble(t, dir, "keelson.db", "SQLite format 3") }

func TestDamagedMemberJoinsAnew(t *testing.T) {
	t.Parallel()
	rejoins := func(t *testing.T, s *nt.Site, i int, keys string) {
		s.AwaitLog(i, "are set aside")
		awaitWhole(s, keys)
		s.AwaitCondition(condition.DamagedMember, 0, i)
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
	nt.Together(t, map[string]func(*testing.T){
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
		"a cut file":  after(func(t *testing.T, dir string) { kt.OK(t, os.Truncate(datastore.DatabaseIn(dir), 5000)) }),
		"no Raft log": after(func(t *testing.T, dir string) { kt.OK(t, os.RemoveAll(filepath.Join(dir, "member", "raft"))) }),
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
	t.Parallel()
	keeps := func(t *testing.T, s *nt.Site, i int, why string) {
		t.Helper()
		s.AwaitLog(i, why)
		s.AwaitCondition(condition.DamagedMember, 1, i)
		s.NeverLogged("are set aside", i)
	}
	nt.Together(t, map[string]func(*testing.T){
		"the others are empty": func(t *testing.T) {
			s := stopped(t, 3)
			s.Empty(0, 1)
			garbleHeader(t, s.Dir[2])
			before := contents(t, filepath.Join(s.Dir[2], "member"))
			s.Start(s.All()...)
			keeps(t, s, 2, "no peer has a leader")
			refused(t, s, selfmanage.Accept, 2, "no peer has a leader")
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
		"a majority is damaged": func(t *testing.T) {
			s := stopped(t, 3)
			garbleHeader(t, s.Dir[1])
			garbleHeader(t, s.Dir[2])
			s.Start(s.All()...)
			refused(t, s, selfmanage.RecoverWithLoss, 1, "it cannot recover")
			keeps(t, s, 2, "no peer has a leader")
			refused(t, s, selfmanage.Recover, 0, "only with --accept-loss")
			order(t, s, selfmanage.RecoverWithLoss, 0)
			keeps(t, s, 1, "a recovery lies between")
			keeps(t, s, 2, "a recovery lies between")
			acceptLoss(t, s, "first", 1, 2)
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
