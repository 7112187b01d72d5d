package crash

import (
	"errors"
	"flag"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/launch"
)

var serverName = flag.String("server", "keelson", "the binary under test; etcd proves the tests themselves")

// waitTimeout limits every wait for a server or a watcher. It is not a performance target.
const waitTimeout = time.Minute

// server is the binary under test.
type server struct{ *launch.Server }

// newServer prepares a server with a data directory under dir. The log is elsewhere, because the disk of dir may be full or read-only.
func newServer(tb testing.TB, dir string, flags ...string) *server {
	tb.Helper()
	return &server{launch.Prepare(tb, launch.Options{Binary: *serverName, DataDir: filepath.Join(dir, "data"), Flags: flags, StopTimeout: waitTimeout})}
}

// terminate stops a server, which must be running and must exit without an error.
func (s *server) terminate() error {
	if err := errors.Join(s.Err(), s.Stop()); err != nil {
		return err
	}
	// etcd sends itself the signal again after a clean shutdown.
	if s.ExitCode() == 0 || s.ExitStatus().Signal() == syscall.SIGTERM {
		return nil
	}
	return s.Err()
}
