package launch

import (
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// Binary is like Find, but fails the test if the binary is missing.
func Binary(tb testing.TB, name string) string {
	tb.Helper()
	path, err := Find(name)
	assert.OK(tb, err)
	return path
}

// Prepare returns a server that does not run yet. The server ends with the test.
func Prepare(tb testing.TB, o Options) *Server {
	tb.Helper()
	if o.Dir == "" {
		o.Dir = tb.TempDir()
	}
	s, err := New(o)
	assert.OK(tb, err)
	tb.Cleanup(func() {
		end := s.Kill
		if s.StopAtEnd {
			end = s.Stop
		}
		if err := end(); err != nil {
			tb.Error(err)
		}
		if tb.Failed() && s.Process != nil {
			tb.Logf("the log of %s (%s at %s) ends:\n%s", s.Name, s.Program(), s.Endpoint, s.LogTail())
		}
	})
	return s
}

// Run is like Prepare, but returns a server that is ready.
func Run(tb testing.TB, o Options) *Server {
	tb.Helper()
	s := Prepare(tb, o)
	assert.OK(tb, s.Start(tb.Context()))
	return s
}

// PrepareCluster prepares the members m0, m1 and so on of a new cluster. Each gets a temporary Dir of its own.
// The options must leave DataDir, Log and the addresses empty.
func PrepareCluster(tb testing.TB, size int, o Options) []*Server {
	tb.Helper()
	members := make([]*Server, size)
	for i := range members {
		o.Name = fmt.Sprint("m", i)
		o.Dir = tb.TempDir()
		members[i] = Prepare(tb, o)
	}
	for _, m := range members {
		m.InitialCluster = Peers(members...)
	}
	return members
}

// RunCluster is like PrepareCluster, but returns members that are ready.
func RunCluster(tb testing.TB, size int, o Options) []*Server {
	tb.Helper()
	members := PrepareCluster(tb, size, o)
	assert.OK(tb, StartAll(tb.Context(), members...))
	return members
}
