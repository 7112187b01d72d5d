package server_test

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/standin"
)

// Every directory that a start creates must survive a loss of power. So must a directory that a script made just before the first start.
func TestNewDirectoriesAreDurable(t *testing.T) {
	for name, c := range map[string]struct {
		premade string
		flags   []string
		want    []string
	}{
		"data":         {want: []string{"a/b/data/member/raft", "a/b/data/member/snap"}},
		"made before":  {premade: "a/b/data/member", want: []string{"a/b/data/member/raft"}},
		"wal":          {flags: []string{"--wal-dir=@/w/x"}, want: []string{"w/x/raft"}},
		"certificates": {flags: []string{"--peer-auto-tls"}, want: []string{"a/b/data/fixtures/peer"}},
	} {
		t.Run(name, func(t *testing.T) {
			root, err := filepath.EvalSymlinks(t.TempDir())
			if err = errors.Join(err, os.MkdirAll(filepath.Join(root, c.premade), 0o700)); err != nil {
				t.Fatal(err)
			}
			m := nt.NewMembers(t, 1)
			m.Dir[0] = filepath.Join(root, "a/b/data")
			for i, f := range c.flags {
				c.flags[i] = strings.Replace(f, "@/", root+"/", 1)
			}
			opts, err := m.Options(0, config.ClusterStateNew, c.flags...)
			if err != nil {
				t.Fatal(err)
			}
			survives := standin.PowerCut(t)
			n, err := nt.Open(t.Context(), opts, slog.New(slog.DiscardHandler))
			if err != nil {
				t.Fatal(err)
			}
			defer n.Close()
			for _, path := range c.want {
				for ; path != "."; path = filepath.Dir(path) {
					if !survives(filepath.Join(root, path)) {
						t.Errorf("%s was not synced into its directory", path)
					}
				}
			}
		})
	}
}
