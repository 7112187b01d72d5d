package conditions

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// pair has two members, and the share with their witness.
type pair struct {
	first, second *server
	share         string
	flags         []string
}

// wholePair starts a pair, and waits until either member may fail.
func wholePair(t *testing.T, flags ...string) pair {
	p := pair{first: newServer(t), second: newServer(t), share: t.TempDir(), flags: flags}
	p.second.Name = "n1"
	p.first.fellows = []*server{p.first, p.second}
	p.second.fellows = p.first.fellows
	p.start(p.first)
	p.start(p.second)
	p.first.ready() // the founding is over
	p.first.awaitStatus(func(st status) bool {
		return st.sound() && len(st.Members) == 2 && !strings.Contains(fmt.Sprint(st.Members), "learner")
	})
	p.first.put("before", 1)
	return p
}

// start sets a long election timeout, so that a busy machine causes no failover.
func (p pair) start(s *server) {
	own := []string{"--peers=n0=" + p.first.PeerURL + ",n1=" + p.second.PeerURL, "--witness=" + filepath.Join(p.share, "witness"), "--election-timeout=5000"}
	s.start(append(own, p.flags...)...)
}

// loseShare returns the function that brings the share back.
func (p pair) loseShare(t *testing.T) func() {
	away := filepath.Join(t.TempDir(), "away")
	assert.OK(t, os.Rename(p.share, away))
	return sync.OnceFunc(func() { assert.OK(t, os.Rename(away, p.share)) })
}

var _ = bringsAbout(condition.OneDisk, func(t *testing.T) situation {
	p := wholePair(t)
	p.second.stop()
	return situation{server: p.first, byHand: func() { p.start(p.second) }}
})

// awaitPlan waits until the server has found out enough to begin the plan of a condition with an action.
func (s *server) awaitPlan(name condition.Name, first remedy.Action) {
	s.awaitStatus(func(st status) bool {
		return st.has(name) && len(st.find(name).Plan) > 0 && st.find(name).Plan[0].Steps[0].Action == first
	})
}

var _ = bringsAbout(condition.NoFailover, func(t *testing.T) situation {
	p := wholePair(t)
	mistaken := p
	mistaken.share = t.TempDir()
	mistaken.start(p.second)
	return situation{server: p.second, byHand: func() { p.start(p.second) }}
})

var _ = bringsAbout(condition.NoFailover, func(t *testing.T) situation {
	p := wholePair(t)
	for _, s := range p.first.fellows {
		s.start("--peers=n0="+p.first.PeerURL+",n1="+p.second.PeerURL, "--election-timeout=5000").ready()
	}
	p.second.awaitText(condition.NoFailover, "now runs without one")
	return situation{server: p.second, byHand: func() {
		p.start(p.first)
		p.start(p.second)
	}}
})

var _ = bringsAbout(condition.WitnessFailing, func(t *testing.T) situation {
	p := wholePair(t)
	return situation{server: p.first, byHand: p.loseShare(t)}
})

var _ = bringsAbout(condition.AwaitsPartner, func(t *testing.T) situation {
	p := wholePair(t)
	repair := p.loseShare(t)
	p.second.Kill()
	p.first.awaitPlan(condition.AwaitsPartner, remedy.ActionStart)
	s := p.first.inCluster(0)
	start := s.everyHand()[remedy.ActionStart]
	s.hands[remedy.ActionStart] = func(step remedy.Step, machine string) {
		start(step, machine)
		// The lost share is a condition of its own, which remains once the member serves again.
		p.first.awaitStatus(func(st status) bool { return !st.has(condition.AwaitsPartner) && st.has(condition.WitnessFailing) })
		repair()
	}
	return s
})

var _ = bringsAbout(condition.WitnessUnused, func(t *testing.T) situation {
	s := newServer(t)
	alone := "--peers=n0=" + s.PeerURL
	s.start(alone).ready()
	s.start(alone+",n1="+newServer(t).PeerURL, "--initial-size=1", "--witness="+t.TempDir())
	return situation{server: s, byHand: func() { s.start(alone) }}
})

var _ = bringsAbout(condition.NoReplacement, func(t *testing.T) situation {
	p := wholePair(t)
	s := p.second
	s.start("--peers=n1="+s.PeerURL+",n2="+newServer(t).PeerURL, "--witness="+filepath.Join(p.share, "witness"), "--election-timeout=5000")
	return situation{server: s, byHand: func() { p.start(s) }}
})
