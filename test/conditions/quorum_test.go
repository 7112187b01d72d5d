package conditions

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// inCluster returns the situation of a member, in which the operator takes the given way.
func (s *server) inCluster(way int) situation {
	return situation{server: s, way: way, hands: operator.Hands{
		// All servers of a test share one machine, so --local would find several.
		remedy.ActionRun: func(step remedy.Step, machine string) {
			words := slices.Clone(step.Words)
			if i := slices.Index(words, "--local"); i >= 0 {
				words[i] = "--data-dir=" + s.named(machine)[0].DataDir
			}
			s.order(strings.Join(words, " "))
		},
		remedy.ActionMoveAway: func(step remedy.Step, machine string) {
			path := step.Target
			if path == remedy.DataDirectory {
				path = s.named(machine)[0].DataDir
			}
			assert.OK(s.t, os.Rename(path, filepath.Join(s.t.TempDir(), "away")))
		},
	}}
}

// wayWith waits until the plan of a condition has a way with a word in a command, or with that target. It returns the first such way.
func (s *server) wayWith(name condition.Name, word string) (way int) {
	s.t.Helper()
	has := func(step remedy.Step) bool { return step.Target == word || slices.Contains(step.Words, word) }
	s.awaitStatus(func(st status) bool {
		if !st.has(name) {
			return false
		}
		way = slices.IndexFunc(st.find(name).Plan, func(w remedy.Way) bool { return slices.ContainsFunc(w.Steps, has) })
		return way >= 0
	})
	return way
}

// managed starts three members with --peers, and waits until all of them vote.
func managed(t *testing.T) []*server {
	all := []*server{newServer(t), newServer(t), newServer(t)}
	peers := fmt.Sprintf("--peers=n0=%s,n1=%s,n2=%s", all[0].PeerURL, all[1].PeerURL, all[2].PeerURL)
	for i, s := range all {
		s.Name, s.fellows = fmt.Sprint("n", i), all
		s.start(peers)
	}
	for _, s := range all {
		s.ready()
	}
	all[2].awaitStatus(func(st status) bool {
		return len(st.Members) == len(all) && !strings.Contains(fmt.Sprint(st.Members), "learner")
	})
	return all
}

func (s *server) startAgain() *server { return s.startAs(s.Syntax, s.Flags...) }

func oneDown(t *testing.T, of int) *server {
	all := cluster(t, of)
	all[0].put("before", 1)
	all[1].Kill()
	return all[0]
}

var _ = bringsAbout(condition.NoLeader,
	func(t *testing.T) situation { return oneDown(t, 2).inCluster(0) },
	func(t *testing.T) situation {
		s := oneDown(t, 2)
		return s.inCluster(s.wayWith(condition.NoLeader, "force-new-cluster"))
	},
	func(t *testing.T) situation {
		all := managed(t)
		for _, lost := range all[1:] {
			lost.Kill()
			assert.OK(t, os.RemoveAll(lost.DataDir))
		}
		all[1].startAgain()
		all[2].startAgain()
		all[0].awaitStatus(func(st status) bool { return lacksLeader(st) && len(st.find(condition.NoLeader).Plan) == 1 })
		return all[0].inCluster(all[0].wayWith(condition.NoLeader, "recover"))
	},
)

var _ = bringsAbout(condition.MemberAway,
	func(t *testing.T) situation { return oneDown(t, 3).inCluster(0) },
	func(t *testing.T) situation {
		s := oneDown(t, 3)
		return s.inCluster(s.wayWith(condition.MemberAway, "remove"))
	},
)

var _ = bringsAbout(condition.RivalCluster, func(t *testing.T) situation {
	s, stray := serve(t), newServer(t)
	stray.Name = "stray"
	stray.start().ready().put("k", 1)
	stray.start("--peers=stray=" + stray.PeerURL).ready()
	s.start("--initial-size=1", "--peers=n0="+s.PeerURL+",n1="+stray.PeerURL)
	stray.Name, s.fellows = "n1", []*server{s, stray} // the name of its machine in the list
	return s.inCluster(0)
})

// leftBehind returns a stopped member with the key "lost", which its recovered cluster lacks. That cluster has the key "new".
func leftBehind(t *testing.T) *server {
	all := managed(t)
	all[2].stop()
	all[0].put("lost", 1)
	all[0].stop()
	all[1].stop()
	assert.OK(t, os.RemoveAll(all[1].DataDir))
	all[2].startAgain().order("keelson member recover --data-dir=" + all[2].DataDir)
	all[2].ready().put("new", 1)
	all[1].startAgain().ready()
	return all[0]
}

// parked is like inCluster, for a server without a client port. The store must have the key afterwards.
func (s *server) parked(way int, key string) situation {
	parked := s.inCluster(way)
	parked.waits, parked.keeps = true, key
	return parked
}

func (s *server) wantKey(key string) {
	s.t.Helper()
	resp, err := pb.NewKVClient(s.ready().conn).Range(await.Context(s.t), &pb.RangeRequest{Key: []byte(key), CountOnly: true})
	if assert.OK(s.t, err); resp.Count != 1 {
		s.t.Errorf("the key %q is lost", key)
	}
}

var _ = bringsAbout(condition.Superseded,
	func(t *testing.T) situation { return leftBehind(t).startAgain().parked(0, "new") },
	func(t *testing.T) situation { return leftBehind(t).startAgain().parked(1, "lost") },
)

var _ = bringsAbout(condition.DamagedMember, func(t *testing.T) situation {
	s := leftBehind(t)
	path := filepath.Join(s.DataDir, "member", "keelson.db")
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	copy(data, "no header")
	assert.OK(t, os.WriteFile(path, data, 0o600))
	return s.startAgain().parked(s.wayWith(condition.DamagedMember, "accept"), "new")
})

// wrongVolume returns a member that runs on a copy of another's volume, and the place of its own.
func wrongVolume(t *testing.T) (_ *server, own string) {
	all := managed(t)
	s, owner := all[1], all[0]
	s.put("before", 1)
	s.stop()
	owner.stop()
	own = filepath.Join(t.TempDir(), "own")
	assert.OK(t, os.Rename(s.DataDir, own))
	assert.OK(t, os.CopyFS(s.DataDir, os.DirFS(owner.DataDir)))
	owner.startAgain()
	return s.startAgain(), own
}

var _ = bringsAbout(condition.WrongVolume,
	func(t *testing.T) situation {
		s, own := wrongVolume(t)
		mistaken := s.parked(0, "before")
		mistaken.byHand = func() {
			s.goBack(own)
			s.startAgain()
		}
		return mistaken
	},
	func(t *testing.T) situation {
		s, _ := wrongVolume(t)
		copied := s.parked(0, "before")
		copied.byHand = func() {
			s.loseDisk()
			s.startAgain()
		}
		return copied
	},
)
