package sqllog

import (
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
)

// unshared makes the store treat its log as not shared.
func unshared(o *Options) { o.Log = struct{ drivers.Log }{o.Log} }

// starter is a function that starts a test server.
type starter func(t *testing.T, mem *memory.Database, change ...func(*Options)) *server

// bothWays runs a test on a shared log, and on an unshared log like a SQLite file.
func bothWays(t *testing.T, run func(*testing.T, starter)) {
	t.Run("shared", func(t *testing.T) { run(t, start) })
	t.Run("unshared", func(t *testing.T) {
		run(t, func(t *testing.T, mem *memory.Database, change ...func(*Options)) *server {
			t.Helper()
			s := start(t, mem, append([]func(*Options){unshared}, change...)...)
			if s.shared != nil {
				t.Error("the log is shared")
			}
			return s
		})
	})
}

// TestFollowUnshared: Follow returns at once if the log is not shared.
func TestFollowUnshared(t *testing.T) {
	s := start(t, memory.NewDatabase(), unshared)
	if err := s.Follow(t.Context()); err != nil {
		t.Error(err)
	}
}
