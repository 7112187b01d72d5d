package conditions

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// waitingScenes leave a server without a client port, so top has nothing to show. A cure gets the text of the remedy.
var waitingScenes = map[condition.Name]scene{
	condition.Superseded:    superseded,
	condition.DamagedMember: damagedMember,
	condition.WrongVolume:   wrongVolume,
}

func TestWaitingServers(t *testing.T) {
	t.Parallel()
	for name, scene := range waitingScenes {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			s, cure := scene(t)
			st := s.awaitStatus(func(st status) bool { return st.has(name) })
			s.awaitMetric(name, 1)
			s.wantInReport(string(name))
			cure(st.find(name).Remedy)
			s.ends(name)
			s.ready().put("k", 1)
		})
	}
}

// wantInReport writes the report of a server that is not well.
func (s *server) wantInReport(parts ...string) {
	s.t.Helper()
	file := filepath.Join(s.t.TempDir(), "report.tar.gz")
	_, code := s.run("status", "--report", file, "--dial-timeout=1m")
	assert.Equal(s.t, code, 1)
	content, err := exec.Command("tar", "-xzOf", file).Output()
	assert.OK(s.t, err)
	for _, part := range parts {
		if !bytes.Contains(content, []byte(part)) {
			s.t.Errorf("the report lacks %q", part)
		}
	}
}

// order repeats a command until the server obeys. It refuses until it has heard from its peers, or has given up on them.
func (s *server) order(line string) {
	s.t.Helper()
	args, found := strings.CutPrefix(line, "keelson ")
	assert.Equal(s.t, found, true)
	s.await(line, func(ctx context.Context) error {
		out, err := exec.CommandContext(ctx, s.Binary, strings.Fields(args)...).CombinedOutput()
		if err != nil {
			wait.Sleep(ctx, betweenCommands)
			return errors.New(string(out))
		}
		return nil
	})
}

// leftBehind returns a stopped member with a write that its recovered cluster lacks, and its flag --peers.
func leftBehind(t *testing.T) (_ *server, peers string) {
	all := []*server{newServer(t), newServer(t), newServer(t)}
	peers = fmt.Sprintf("--peers=n0=%s,n1=%s,n2=%s", all[0].PeerURL, all[1].PeerURL, all[2].PeerURL)
	for i, s := range all {
		s.Name = fmt.Sprint("n", i)
		s.start(peers)
	}
	for _, s := range all {
		s.ready()
	}
	all[2].awaitStatus(func(st status) bool {
		return len(st.Members) == len(all) && !strings.Contains(fmt.Sprint(st.Members), "learner")
	})
	all[2].stop()
	all[0].put("lost", 1)
	all[0].stop()
	all[1].stop()
	all[2].start(peers).order("keelson member recover --data-dir=" + all[2].DataDir)
	all[2].ready().put("k", 1)
	return all[0], peers
}

func (s *server) accept(remedy string) {
	s.order(regexp.MustCompile(`keelson member accept \S+`).FindString(remedy))
}

func superseded(t *testing.T) (*server, cure) {
	s, peers := leftBehind(t)
	return s.start(peers), s.accept
}

func damagedMember(t *testing.T) (*server, cure) {
	s, peers := leftBehind(t)
	path := filepath.Join(s.DataDir, "member", "keelson.db")
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	copy(data, "no header")
	assert.OK(t, os.WriteFile(path, data, 0o600))
	return s.start(peers), s.accept
}

func wrongVolume(t *testing.T) (*server, cure) {
	s, other := newServer(t), newServer(t)
	own := "--peers=n0=" + s.PeerURL
	s.start(own).ready()
	s.start("--name=n1", own+",n1="+other.PeerURL, "--listen-peer-urls="+other.PeerURL, "--initial-advertise-peer-urls="+other.PeerURL)
	return s, func(string) { s.start(own) }
}
