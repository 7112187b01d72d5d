package cli

import (
	"encoding/binary"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/livecopy"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestCommandsWithRelaxedWrites(t *testing.T) {
	dir, crashed := t.TempDir(), t.TempDir()
	open := func(sync string) (*nt.Node, error) {
		o, _, err := config.Load(config.Input{Args: []string{
			"--data-dir=" + dir, "--sync=" + sync, "--listen-peer-urls=" + nt.FreeURL(t),
			"--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
		}})
		assert.OK(t, err)
		return nt.Open(t.Context(), o, slog.New(slog.DiscardHandler))
	}
	says := func(text string, args ...string) {
		t.Helper()
		if o := run(t, nil, args...); !strings.Contains(o.stdout+o.stderr, text) {
			t.Errorf("%v does not say %q: %+v", args, text, o)
		}
	}
	n := nt.Must[*nt.Node](t)(open("relaxed"))
	stop := nt.Run(t, n)
	nt.AwaitReady(t, n)
	says("has --sync=relaxed", "status", "--endpoints="+n.Address())
	_, err := nt.ClientAs(t, "", n.Address()).MemberAddAsLearner(t.Context(), []string{nt.FreeURL(t)})
	assert.Fails(t, err, "--sync=relaxed")
	assert.OK(t, livecopy.CopyFS(crashed, os.DirFS(dir)))
	stop()

	assert.Equal(t, schemaOf(t, dir), 3)
	assert.Equal(t, schemaOf(t, crashed), 4)
	says("did not stop cleanly", "migrate", "--from="+crashed, "--to=dir:"+filepath.Join(t.TempDir(), "new"))
	assert.Equal(t, run(t, nil, "check", "--data-dir="+crashed).code, 0)

	n = nt.Must[*nt.Node](t)(open("strict"))
	stop = nt.Run(t, n)
	nt.AwaitReady(t, n)
	_, err = nt.ClientAs(t, "", n.Address()).MemberAddAsLearner(t.Context(), []string{nt.FreeURL(t)})
	assert.OK(t, err)
	stop()
	_, err = open("relaxed")
	assert.Fails(t, err, "belongs to a cluster")
}

func databaseOf(t *testing.T, dataDir string) (path string, content []byte) {
	t.Helper()
	path = filepath.Join(dataDir, "member", "keelson.db")
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return path, content
}

// schemaOf returns SQLite's user_version, from the header of the file.
func schemaOf(t *testing.T, dataDir string) uint32 {
	t.Helper()
	_, content := databaseOf(t, dataDir)
	return binary.BigEndian.Uint32(content[60:])
}
