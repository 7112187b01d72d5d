package cli

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// lonePair returns a pair in which one member has taken over, and has written "later" at the returned revision.
func lonePair(t *testing.T, lone int, flags ...string) (*nt.Site, int64) {
	s := nt.NewSite(t, 2, slices.Concat(flags, []string{"--witness=" + t.TempDir()})...).Found()
	s.Put(0, "first")
	s.AwaitLog(0, "the pair is healthy")
	s.Stop(1 - lone)
	return s, s.Put(lone, "later")
}

func restoreAlone(t *testing.T, s *nt.Site, i int, from string) {
	t.Helper()
	s.Empty(i)
	o := run(t, nil, "restore", "--alone", "--from="+from, "--data-dir="+s.Dir[i], "--name="+s.Names[i], "--peers="+s.List())
	if o.code != 0 || !hasAll(o.stdout, "--peers="+s.List(), "serves at once") {
		t.Fatalf("got %+v", o)
	}
	s.Start(i)
}

func TestRestoreAlone(t *testing.T) {
	t.Parallel()
	bubble.Each(t, map[string]func(*testing.T){
		"the second peer, from the continuous backup": func(t *testing.T) {
			place := t.TempDir()
			s, revision := lonePair(t, 0, nt.RestoreIfEmptyFlags(place)...)
			nt.AwaitBackup(t, place, revision)
			s.Empty(0)
			s.Start(1)
			s.AwaitLog(1, "--peers="+s.List()+" --alone")
			s.Empty(1)
			s.Start(1)
			s.AwaitLog(1, "keelson restore --alone")

			restoreAlone(t, s, 1, place)
			nt.AwaitBackup(t, place, s.Put(1, "next"))
			s.AwaitCondition(condition.OneDisk, 1, 1)
			s.Stop(1)
			s.Start(1)
			s.WantKeys("first later next", 1)
			s.Start(0)
			s.AwaitLog(1, "the pair is healthy")
			s.WantKeys("first later next", 0)
		},
		"the first peer, from a snapshot, and the lost member returns": func(t *testing.T) {
			s, _ := lonePair(t, 1)
			s.Stop(1)
			restoreAlone(t, s, 0, snapshotFile(t, 1, plain()))
			s.Put(0, "next")
			s.Start(1)
			s.AwaitCondition(condition.Superseded, 1, 1)
			s.NeverLogged("this server is a member", 1)
			s.AwaitCondition(condition.RivalCluster, 1, 0)
			s.WantKeys("key0000 next", 0)
		},
	})
}

func TestRestoreAloneUsage(t *testing.T) {
	restore := "restore --from=" + t.TempDir() + " --data-dir=" + t.TempDir()
	const peers = " --peers=a=http://a.example:2380,b=http://b.example:2380"
	expectOutput(t, 2, restore+" --alone", "--alone needs --peers")
	expectOutput(t, 2, restore+" --alone --name=c"+peers, "does not list")
	expectOutput(t, 2, restore+" --name=b"+peers, "keelson restore --alone")
}

func TestMemberOfAnEarlierRestoreDoesNotServe(t *testing.T) {
	t.Parallel()
	place, file, s := twoSnapshots(t), filepath.Join(t.TempDir(), "saved.db"), nt.NewSite(t, 2, "--witness="+t.TempDir())
	assert.OK(t, os.Rename(filepath.Join(place, snapshotsIn(t, place)[1].Name()), file))
	for i, key := range []string{"earlier", "later"} {
		mustRun(t, nil, "restore --alone --from "+file+" --data-dir "+s.Dir[i]+" --name "+s.Names[i]+" --peers "+s.List())
		s.Start(i)
		s.Put(i, key)
		s.Stop(0)
	}
	s.Start(0)
	s.AwaitLog(0, "condition=superseded")
	s.NeverLogged("ready to serve", 0)
	s.WantKeys("a b later", 1)
}
