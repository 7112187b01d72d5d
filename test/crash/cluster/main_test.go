package cluster

import (
	"cmp"
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/testseed"
	"github.com/keelson-io/keelson/test/crash/lab"
)

var (
	binDir      = flag.String("bin", "../../../.build/bin", "directory of the servers' binaries")
	serverName  = flag.String("server", cmp.Or(os.Getenv("CLUSTER_SERVER"), "keelson"), "binary to test, in -bin or with a path; CLUSTER_SERVER in the environment is the same")
	serverFlags = flag.String("server-flags", os.Getenv("CLUSTER_SERVER_FLAGS"), "more flags for each server, between blanks; CLUSTER_SERVER_FLAGS is the same")
	seed        = flag.Uint64("seed", testseed.Value(), "seed of everything random")
)

func TestMain(m *testing.M) { lab.Main(m) }

// binary returns the absolute path of a server's executable.
func binary(t *testing.T, path string) string {
	t.Helper()
	if !strings.Contains(path, "/") {
		path = filepath.Join(*binDir, path)
	}
	path, err := filepath.Abs(path)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v: make build builds keelson, make peers builds etcd, make clock-server and make clock-etcd those whose clocks can be set", err)
	}
	return path
}
