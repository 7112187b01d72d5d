package conditions

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// pair has two members, and the share with their witness.
type pair struct {
	first, second *server
	share         string
}

// wholePair starts a pair, and waits until either member may fail.
func wholePair(t *testing.T) pair {
	p := pair{first: newServer(t), second: newServer(t), share: t.TempDir()}
	p.second.Name = "n1"
	p.start(p.first)
	p.start(p.second)
	p.first.ready() // the founding is over
	p.first.awaitStatus(func(st status) bool {
		return st.sound() && len(st.Members) == 2 && !strings.Contains(fmt.Sprint(st.Members), "learner")
	})
	return p
}

// start sets a long election timeout, so that a busy machine causes no failover.
func (p pair) start(s *server) {
	s.start("--peers=n0="+p.first.PeerURL+",n1="+p.second.PeerURL, "--witness="+filepath.Join(p.share, "witness"), "--election-timeout=5000")
}

func (p pair) loseShare(t *testing.T) cure {
	away := filepath.Join(t.TempDir(), "away")
	assert.OK(t, os.Rename(p.share, away))
	return func(string) { assert.OK(t, os.Rename(away, p.share)) }
}

func oneDisk(t *testing.T) (*server, cure) {
	p := wholePair(t)
	p.second.stop()
	return p.first, func(string) { p.start(p.second) }
}

func noFailover(t *testing.T) (*server, cure) {
	p := wholePair(t)
	mistaken := p
	mistaken.share = t.TempDir()
	mistaken.start(p.second)
	return p.second, func(string) { p.start(p.second) }
}

func witnessFailing(t *testing.T) (*server, cure) {
	p := wholePair(t)
	return p.first, p.loseShare(t)
}

func awaitsPartner(t *testing.T) (*server, cure) {
	p := wholePair(t)
	p.loseShare(t)
	p.second.Kill()
	return p.first, func(string) { p.start(p.second) }
}

func witnessUnused(t *testing.T) (*server, cure) {
	s := newServer(t)
	alone := "--peers=n0=" + s.PeerURL
	s.start(alone).ready()
	return s.start(alone+",n1="+newServer(t).PeerURL, "--initial-size=1", "--witness="+t.TempDir()), func(string) { s.start(alone) }
}

func noReplacement(t *testing.T) (*server, cure) {
	p := wholePair(t)
	s := p.second
	s.start("--peers=n1="+s.PeerURL+",n2="+newServer(t).PeerURL, "--witness="+filepath.Join(p.share, "witness"), "--election-timeout=5000")
	return s, func(string) { p.start(s) }
}
