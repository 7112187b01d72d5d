package cluster_test

import (
	"bytes"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// contents returns the files under dir, by path.
func contents(t *testing.T, dir string) map[string]string {
	t.Helper()
	files := map[string]string{}
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		data, err := os.ReadFile(path)
		files[path] = string(data)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// kill stops an idle node, and puts its files back as they were before the stop. It returns those files.
func kill(t *testing.T, dir string, stop func()) map[string]string {
	t.Helper()
	files := contents(t, dir)
	stop()
	for path := range contents(t, dir) {
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
	}
	for path, data := range files {
		if err := os.WriteFile(path, []byte(data), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return files
}

// The Raft log of a killed server is cut inside its last write. The server starts, and names the revision before that write.
func TestUncertainEndNamesRevision(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 1)
		nodes, stops := m.Start(t)
		for _, key := range []string{"first key", "second key", "third key"} {
			putSomewhere(t, key, nodes...)
		}
		for path, data := range kill(t, m.Dir[0], stops[0]) {
			if at := strings.Index(data, "third key"); at >= 0 {
				if err := os.Truncate(path, int64(at)); err != nil {
					t.Fatal(err)
				}
			}
		}
		var logged bytes.Buffer
		o := nt.Must[config.Options](t)(m.Options(0, config.ClusterStateNew))
		logger := slog.New(slog.NewTextHandler(&logged, &slog.HandlerOptions{Level: slog.LevelWarn}))
		n := nt.Must[*nt.Node](t)(nt.Open(t.Context(), o, logger))
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(logged.String(), "last-certain-revision=3") {
			t.Errorf("the warnings do not name revision 3:\n%s", &logged)
		}
	})
}

// A refused --force-new-cluster changes no file, although a start would replay and repair the Raft log.
func TestRefusedForceChangesNoFile(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := newMembers(t, 2)
		nodes, stops := m.Start(t)
		putSomewhere(t, "k", nodes...)
		await.Until(t, "the second member to apply the put", func() bool { return nodes[1].Data.Index().Rev >= 2 })
		before := kill(t, m.Dir[1], stops[1])
		n, err := m.Open(t, 1, config.ClusterStateNew, "--force-new-cluster")
		if err == nil {
			_ = n.Close()
		}
		if !errors.Is(err, cluster.ErrOthersRunning) {
			t.Fatalf("got %v, want ErrOthersRunning", err)
		}
		if !maps.Equal(before, contents(t, m.Dir[1])) {
			t.Error("the files have changed")
		}
	})
}
