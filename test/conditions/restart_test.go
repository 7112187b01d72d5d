package conditions

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/operator"
)

var _ = bringsAbout(condition.RestartUnsafe, keyDeleted, strayNote, typoInSettings)

func keyDeleted(t *testing.T) situation {
	key := filepath.Join(t.TempDir(), "key")
	write := func() { assert.OK(t, os.WriteFile(key, []byte("secret"), 0o600)) }
	write()
	s := serve(t, "--auth-token=jwt,sign-method=HS256,priv-key="+key)
	assert.OK(t, os.Remove(key))
	return situation{server: s, hands: operator.Hands{remedy.ActionPutBack: operator.Only(t, key, write)}}
}

func strayNote(t *testing.T) situation {
	s := serve(t)
	assert.OK(t, os.WriteFile(datadir.Removed.In(s.DataDir), nil, 0o600))
	return situation{server: s, byHand: func() { assert.OK(t, os.Remove(datadir.Removed.In(s.DataDir))) }}
}

// typoInSettings lets the operator delete only the line that the condition names.
func typoInSettings(t *testing.T) situation {
	s, path := newServer(t), filepath.Join(t.TempDir(), "keelson.yaml")
	lines := []string{
		"name: n0", "data-dir: " + s.DataDir, "listen-client-urls: http://" + s.Endpoint, "advertise-client-urls: http://" + s.Endpoint,
		"listen-peer-urls: " + s.PeerURL, "listen-metrics-urls: http://" + s.metrics,
	}
	write := func() { assert.OK(t, os.WriteFile(path, []byte(strings.Join(lines, "\n")), 0o600)) }
	write()
	s.startAs(launch.Verbatim, "--config-file="+path).ready()
	lines = slices.Insert(lines, 2, "log-level debug")
	write()
	return situation{server: s, hands: operator.Hands{remedy.ActionCorrect: operator.Only(t, path, func() {
		found := s.awaitStatus(func(st status) bool { return st.has(condition.RestartUnsafe) }).find(condition.RestartUnsafe)
		_, place, _ := strings.Cut(found.Text, path)
		var line int
		_, err := fmt.Sscanf(place, ": line %d:", &line)
		assert.OK(t, err)
		lines = slices.Delete(lines, line-1, line)
		write()
	})}}
}

var _ = bringsAbout(condition.WritesLost, raftLogWasCut)

// withCutRaftLog returns a running server whose Raft log has lost its end.
func withCutRaftLog(t *testing.T) *server {
	s := serve(t)
	s.put("k", 5)
	segments, err := filepath.Glob(datadir.Dirs{DataDir: s.DataDir}.RaftDir() + "/*.seg")
	assert.OK(t, err)
	assert.OK(t, os.Truncate(slices.Max(segments), 2*valueBytes))
	return s
}

// raftLogIsCut leaves a server that can still save its data.
func raftLogIsCut(t *testing.T) situation {
	s := withCutRaftLog(t)
	return situation{server: s, way: 2, hands: s.byHand()}
}

// raftLogWasCut restarts the server instead. The loss shows until it is accepted, also after another restart.
func raftLogWasCut(t *testing.T) situation {
	s := withCutRaftLog(t)
	s.Kill()
	s.start().ready().shows(condition.WritesLost)
	s.put("k", 1)
	s.start().ready()
	hands := s.byHand()
	accept := hands[remedy.ActionRun]
	hands[remedy.ActionRun] = func(step remedy.Step, machine string) {
		accept(step, machine)
		s.ends(condition.WritesLost)
		s.Kill() // the acceptance must outlast a crash
		s.start().ready()
	}
	return situation{server: s, way: 1, hands: hands}
}
