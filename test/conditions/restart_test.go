package conditions

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func restartUnsafe(t *testing.T) (*server, cure) {
	key := filepath.Join(t.TempDir(), "key")
	write := func(string) { assert.OK(t, os.WriteFile(key, []byte("secret"), 0o600)) }
	write("")
	s := serve(t, "--auth-token=jwt,sign-method=HS256,priv-key="+key)
	note := datadir.Removed.In(s.DataDir)
	assert.OK(t, os.WriteFile(note, nil, 0o600))
	s.shows(condition.RestartUnsafe)
	assert.OK(t, os.Remove(note))
	s.ends(condition.RestartUnsafe)
	assert.OK(t, os.Remove(key))
	return s, write
}

// The running server reports the cut, and can still save its data. If it restarts instead, the loss shows until it is accepted.
func TestRaftLogIsCut(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.put("k", 5)
	segments, err := filepath.Glob(datadir.Dirs{DataDir: s.DataDir}.RaftDir() + "/*.seg")
	assert.OK(t, err)
	assert.OK(t, os.Truncate(slices.Max(segments), 2*valueBytes))
	paste(t, s.shows(condition.StorageFailing))
	s.Kill()
	s.start().ready().shows(condition.WritesLost)
	s.put("k", 1)
	paste(t, s.start().ready().shows(condition.WritesLost))
	s.ends(condition.WritesLost)
	s.Kill()
	s.start().ready().awaitStatus(status.sound)
}
