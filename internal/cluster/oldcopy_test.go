package cluster_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// lostLoneWrites returns a stopped pair whose first member has written "alone" by itself, and has then got an earlier copy of its disk.
// The disk with that key is beside it, as ".newest". The result is the key's revision.
func lostLoneWrites(t *testing.T) (*nt.Site, int64) {
	s, _ := newPair(t)
	s.Stop(0, 1) // neither can take over, so both keep the pact
	copyDir(t, s.Dir[0], s.Dir[0]+".image")
	s.Start(0)
	revision := s.Put(0, "alone")
	s.Stop(0)
	copyDir(t, s.Dir[0], s.Dir[0]+".newest")
	copyDir(t, s.Dir[0]+".image", s.Dir[0])
	return s, revision
}

// grownPair returns a stopped pair with the keys "first" and "paired". Its first member has a copy from its time as a single server.
func grownPair(t *testing.T) *nt.Site {
	s := growPair(t)
	s.Stop(0)
	s.Stop(1)
	copyDir(t, s.Dir[0]+".image", s.Dir[0])
	return s
}

// growPair is like grownPair, but leaves the pair running, and the copy beside it.
func growPair(t *testing.T) *nt.Site {
	s := nt.NewSite(t, 2, "--witness="+t.TempDir(), "--initial-size=1")
	_, stop := s.First(1).StartOne(t, 0)
	s.Put(0, "first")
	stop()
	copyDir(t, s.Dir[0], s.Dir[0]+".image")
	s.Start(0, 1)
	resizeSite(s, 2)
	awaitWholePair(s)
	s.Put(0, "paired")
	return s
}

func startWithoutWitness(t *testing.T, s *nt.Site, i int) {
	s.StartWith(i, "--witness="+filepath.Join(t.TempDir(), "not", "mounted"))
}

func TestOldCopyOfAPair(t *testing.T) {
	slow.Test(t)
	bubble.Each(t, map[string]func(*testing.T){
		"only the witness knows of the lone writes": func(t *testing.T) {
			s, seen := lostLoneWrites(t)
			s.Start(0)
			s.AwaitCondition(condition.AwaitsPartner, 1, 0)
			s.AwaitLog(0, "finds no quorum")
			s.NeverLogged("nothing is lost", 0)
			s.Start(1)
			awaitSuperseded(t, s, 1)
			s.AwaitLog(1, "n0 took over after revision 2")
			s.NeverLogged("ready to serve", 0, 1)
			order(t, s, datadir.RecoverWithLoss, 0)
			if revision := s.Put(0, "recovered"); revision <= seen {
				t.Errorf("revision %d follows %d", revision, seen)
			}
			awaitWhole(s, "first recovered")
		},
		"both start at once, and the newest disk returns": func(t *testing.T) {
			s, _ := lostLoneWrites(t)
			s.Start(0, 1)
			time.Sleep(time.Minute)
			s.NeverLogged("ready to serve", 0, 1)
			s.Empty(0, 1)
			copyDir(t, s.Dir[0]+".newest", s.Dir[0])
			s.Start(0, 1)
			awaitWhole(s, "alone first")
		},
		"a superseded member joins the newest disk": func(t *testing.T) {
			s, _ := lostLoneWrites(t)
			s.Start(0)
			s.AwaitCondition(condition.AwaitsPartner, 1, 0)
			s.Start(1)
			awaitSuperseded(t, s, 1)
			s.Empty(0)
			copyDir(t, s.Dir[0]+".newest", s.Dir[0])
			s.Start(0)
			awaitWhole(s, "alone first")
		},
		"the witness answers late": func(t *testing.T) {
			s, _ := lostLoneWrites(t)
			witness := s.Flags[0][len("--witness="):]
			assert.OK(t, os.Rename(witness, witness+".away"))
			s.Start(0, 1)
			s.WantKeys("first", 0, 1)
			assert.OK(t, os.Rename(witness+".away", witness))
			time.Sleep(time.Minute)
			if s.Logs[0].Has("condition=superseded") != nil && s.Logs[1].Has("condition=superseded") != nil {
				t.Error("the pair goes on without a word")
			}
		},
		"the witness answers after a planned stop": func(t *testing.T) {
			s, _ := lostLoneWrites(t)
			witness := s.Flags[0][len("--witness="):]
			assert.OK(t, os.Rename(witness, witness+".away"))
			s.Start(0, 1)
			s.WantKeys("first", 0, 1)
			s.Stop(1)
			s.Start(1)
			s.WantKeys("first", 0, 1)
			assert.OK(t, os.Rename(witness+".away", witness))
			s.AwaitCondition(condition.Superseded, 1, 0)
		},
		"the partner has given up the pact": func(t *testing.T) {
			s, _ := lostLoneWrites(t)
			s.StartWith(1, "--witness=") // as after a torn write
			s.AwaitLog(1, "this server is a member")
			s.Stop(1)
			s.Start(1)
			s.AwaitLog(1, "this server is a member")
			s.Start(0)
			awaitSuperseded(t, s, 0)
			s.NeverLogged("ready to serve", 0, 1)
		},
		"both have given up a pact that has ended": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(0, 1)
			for i, dir := range s.Dir {
				s.StartWith(i, "--witness=") // as after a torn write
				s.AwaitLog(i, "this server is a member")
				s.Stop(i)
				copyDir(t, dir, dir+".image")
			}
			s.Start(0, 1)
			s.WantKeys("first", 0, 1)
			awaitWholePair(s)
			s.Put(0, "lost")
			s.Stop(0, 1)
			for _, dir := range s.Dir {
				copyDir(t, dir+".image", dir)
			}
			s.Start(0, 1)
			time.Sleep(time.Minute)
			s.NeverLogged("ready to serve", 0, 1)
		},
		"a single server's copy returns after it was replaced": func(t *testing.T) {
			s := grownPair(t)
			s.Start(1, 0)
			awaitWhole(s, "first paired")
			awaitWholePair(s)
			s.Stop(0)
			s.Stop(1)
			copyDir(t, s.Dir[0]+".image", s.Dir[0])
			startWithoutWitness(t, s, 0)
			s.Put(0, "stray")
			s.Start(1)
			awaitSuperseded(t, s, 0)
			s.WantKeys("first paired", 1)
		},
		"only the witness knows that a single server's copy is old": func(t *testing.T) {
			s := grownPair(t)
			s.Start(0)
			awaitSuperseded(t, s, 0)
			s.AwaitLog(0, "the cluster has reached revision 3 or more")
			s.NeverLogged("ready to serve", 0)
			order(t, s, datadir.RecoverWithLoss, 0)
			s.Put(0, "recovered")
			s.Stop(0)
			s.Start(0)
			time.Sleep(time.Minute)
			s.WantKeys("first recovered", 0)
		},
		"the witness has no record of the pair's writes": func(t *testing.T) {
			s := growPair(t)
			s.Stop(0, 1) // neither takes over
			copyDir(t, s.Dir[0]+".image", s.Dir[0])
			s.Start(0)
			awaitSuperseded(t, s, 0)
			s.AwaitLog(0, "the cluster has reached revision 2 or more")
			s.NeverLogged("ready to serve", 0)
		},
		"a new store has the cluster ID of an earlier pair": func(t *testing.T) {
			s := grownPair(t)
			s.Empty(0, 1)
			_, stop := s.First(1).StartOne(t, 0)
			s.Put(0, "new")
			stop()
			s.Start(0)
			time.Sleep(time.Minute)
			s.WantKeys("new", 0)
		},
		"that copy recovers above the pair's revision": func(t *testing.T) {
			s := grownPair(t)
			s.Start(1)
			s.WantKeys("first paired", 1)
			s.Empty(0)
			s.Start(0)
			awaitWhole(s, "first paired")
			awaitWholePair(s)
			s.Stop(0)
			s.Stop(1)
			s.Start(0)
			order(t, s, datadir.RecoverWithLoss, 0)
			seen := s.Put(0, "raised")
			s.Empty(1)
			s.Start(1)
			awaitWhole(s, "first paired raised")
			awaitWholePair(s)
			s.Stop(0, 1)
			copyDir(t, s.Dir[0]+".image", s.Dir[0])
			s.Start(0)
			awaitSuperseded(t, s, 0)
			order(t, s, datadir.RecoverWithLoss, 0)
			if revision := s.Put(0, "recovered"); revision <= seen {
				t.Errorf("revision %d follows %d", revision, seen)
			}
			s.Stop(0)
			s.Start(0)
			s.WantKeys("first recovered", 0)
		},
		"the copy of a lone member returns after it was replaced": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(1)
			s.Put(0, "alone")
			s.Stop(0)
			copyDir(t, s.Dir[0], s.Dir[0]+".image")
			s.Start(0, 1)
			awaitWhole(s, "alone first")
			awaitWholePair(s)
			s.Empty(0)
			s.Put(1, "real")
			s.Start(0)
			awaitWhole(s, "alone first real")
			awaitWholePair(s)
			s.Stop(0, 1)
			copyDir(t, s.Dir[0]+".image", s.Dir[0])
			startWithoutWitness(t, s, 0)
			s.Put(0, "stray")
			s.Start(1)
			awaitSuperseded(t, s, 0)
			s.WantKeys("alone first real", 1)
			s.NeverLogged("condition=superseded", 1)
		},
		"the old member starts as the witness returns": func(t *testing.T) {
			s, witness := newPair(t)
			s.Stop(1)
			s.Put(0, "alone")
			s.Stop(0)
			assert.OK(t, os.Rename(witness, witness+".away"))
			s.Start(1)
			order(t, s, datadir.RecoverWithLoss, 1)
			s.Put(1, "recovered")
			s.Stop(1)
			assert.OK(t, os.Rename(witness+".away", witness))
			s.Start(0)
			s.WantKeys("alone first", 0)
			s.StartWith(1, "--peers="+s.Names[0]+"="+nt.FreeURL(t)+","+s.Names[1]+"="+s.Peers[1], "--listen-peer-urls="+nt.FreeURL(t)) // no link
			time.Sleep(3 * time.Second)
			assert.OK(t, s.Logs[0].Has("n0 took over after revision 2"))
		},
		"a member that the witness has stopped learns of the other history": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(1)
			s.Put(0, "alone")
			s.Stop(0)
			s.Start(1)
			order(t, s, datadir.RecoverWithLoss, 1)
			s.Put(1, "recovered")
			seen := s.Put(1, "again")
			s.Stop(1)
			s.Start(0)
			awaitSuperseded(t, s, 0)
			s.Start(1)
			s.AwaitLog(0, "this member has revision 3, which the other history lacks")
			s.Stop(1)
			order(t, s, datadir.RecoverWithLoss, 0)
			if revision := s.Put(0, "revived"); revision <= seen {
				t.Errorf("revision %d follows %d", revision, seen)
			}
			s.Start(1)
			awaitSuperseded(t, s, 1)
			s.WantKeys("alone first revived", 0)
		},
		"a superseded member joins although its last write is not applied": func(t *testing.T) {
			s, _ := newPair(t)
			s.Put(0, "last")
			crash(t, s)
			copyDir(t, s.Dir[1], s.Dir[1]+".image")
			s.Start(0, 1)
			s.Put(0, "more")
			s.Stop(1)
			copyDir(t, s.Dir[1]+".image", s.Dir[1])
			assert.OK(t, cluster.NoteSupersession(s.Dir[1], &peerspb.Supersession{Why: "the witness says so"}))
			s.Start(1)
			awaitWhole(s, "first last more")
		},
		"a single server's copy starts beside its partner": func(t *testing.T) {
			s := grownPair(t)
			s.Start(1)
			s.WantKeys("first paired", 1)
			s.Start(0)
			awaitWhole(s, "first paired")
			s.NeverLogged("begins again", 1)
			s.NeverLogged("condition=superseded", 0)
		},
		"a single server's copy has written before its partner starts": func(t *testing.T) {
			s := grownPair(t)
			startWithoutWitness(t, s, 0)
			s.Put(0, "stray")
			s.AwaitLog(0, "the witness cannot say yet")
			s.Start(1)
			awaitSuperseded(t, s, 0)
			s.AwaitLog(0, "this member has revision 3, which the other history lacks")
			acceptLoss(t, s, "first paired", 0)
			s.NeverLogged("begins again", 1)
		},
		"the operator prefers that copy": func(t *testing.T) {
			s := grownPair(t)
			startWithoutWitness(t, s, 0)
			s.Put(0, "stray")
			s.Start(1)
			awaitSuperseded(t, s, 0)
			s.Stop(1)
			order(t, s, datadir.RecoverWithLoss, 0)
			s.WantKeys("first stray", 0)
			s.Start(1)
			awaitSuperseded(t, s, 1)
			s.WantKeys("first stray", 0)
		},
		"a recovery reaches the witness after a restart": func(t *testing.T) {
			s, witness := newPair(t)
			s.Stop(1)
			s.Put(0, "alone")
			s.Stop(0)
			assert.OK(t, os.Rename(witness, witness+".away"))
			s.Start(1)
			order(t, s, datadir.RecoverWithLoss, 1)
			s.Put(1, "recovered")
			s.Stop(1)
			s.Start(1)
			s.AwaitCondition(condition.WitnessFailing, 1, 1)
			assert.OK(t, os.Rename(witness+".away", witness))
			s.AwaitCondition(condition.WitnessFailing, 0, 1)
			s.Stop(1) // so the two have no link
			s.Start(0)
			awaitSuperseded(t, s, 0)
			s.NeverLogged("ready to serve", 0)
		},
	})
}

func TestInitialCheckBesideAnotherHistory(t *testing.T) {
	bubble.Each(t, map[string]func(*testing.T){"after a write": testInitialCheck("first"), "before the first write": testInitialCheck()})
}

func testInitialCheck(common ...string) func(*testing.T) {
	return func(t *testing.T) {
		s := nt.NewSite(t, 3, "--feature-gates=InitialCorruptCheck=true").Found()
		for _, key := range common {
			s.Put(0, key)
		}
		s.Stop(0, 1, 2)
		for _, dir := range s.Dir[:2] {
			copyDir(t, dir, dir+".image")
		}
		s.Start(0, 1, 2)
		s.Put(2, "lost")
		s.Stop(0, 1, 2)
		for _, dir := range s.Dir[:2] {
			copyDir(t, dir+".image", dir)
		}
		s.Start(0, 1)
		s.Put(0, "stray")
		s.WantKeys(strings.Join(append(common, "stray"), " "), 0, 1)
		s.Stop(0, 1)

		s.Start(2)
		s.AwaitLog(2, "initial corruption checking passed")
		s.Start(0)
		s.AwaitLog(0, "found different hash values")
		s.AwaitLog(0, "initial corruption checking passed")
	}
}
