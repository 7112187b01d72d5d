package cluster_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func touch(t *testing.T, path ...string) {
	t.Helper()
	assert.OK(t, os.WriteFile(filepath.Join(path...), nil, 0o600))
}

// The files beside a Raft log must not reach the next member that uses the --wal-dir.
func TestSideFilesInWALDir(t *testing.T) {
	t.Parallel()
	bubble.Each(t, map[string]func(*testing.T){
		"set aside": func(t *testing.T) {
			s, wal := nt.NewSite(t, 3), t.TempDir()
			s.Start(0, 1)
			s.StartWith(2, "--wal-dir="+wal)
			s.Put(2, "first")
			s.Stop(2)
			assert.OK(t, os.CopyFS(filepath.Join(wal, "raft.old"), os.DirFS(filepath.Join(wal, "raft"))))
			touch(t, wal, "raft.forcing")
			touch(t, wal, "raft.pact")
			touch(t, s.Dir[2], "member", "removed")
			s.StartWith(2, "--wal-dir="+wal)
			s.WantKeys("first", 2)
			for _, suffix := range []string{".old", ".forcing", ".pact"} {
				nt.Must[os.FileInfo](t)(os.Stat(filepath.Join(wal, "raft.removed"+suffix)))
			}
		},
		"a new store, and a restored one": func(t *testing.T) {
			wal, place := t.TempDir(), t.TempDir()
			s := nt.NewSite(t, 1, append(nt.RestoreIfEmptyFlags(place), "--wal-dir="+wal)...)
			for _, key := range []string{"new", "restored"} {
				s.Empty(0)
				assert.OK(t, os.RemoveAll(filepath.Join(wal, "raft")))
				touch(t, wal, "raft.forcing")
				s.Start(0)
				nt.AwaitBackup(t, place, s.Put(0, key))
				s.NeverLogged("becomes the only member", 0)
			}
			s.WantKeys("new restored", 0)
		},
	})
}

func TestNotesHoldWithoutPeers(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m := nt.NewMembers(t, 1)
		serve := func(flags ...string) {
			n, stop := m.StartOne(t, 0, flags...)
			nt.AwaitReady(t, n)
			stop()
		}
		serve()
		for _, note := range []string{"superseded", "removed", "recovering"} {
			touch(t, m.Dir[0], "member", note)
			n, err := m.Open(t, 0, config.ClusterStateNew)
			if err == nil {
				t.Errorf("%s: the server has started", note)
				assert.OK(t, n.Close())
			} else if !strings.Contains(err.Error(), "member/"+note) {
				t.Errorf("%s: got %v", note, err)
			}
			serve("--force-new-cluster")
			serve()
		}
	})
}
