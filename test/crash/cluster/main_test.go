package cluster

import (
	"cmp"
	"flag"
	"os"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/crash/lab"
)

var (
	serverName  = flag.String("server", cmp.Or(os.Getenv("CLUSTER_SERVER"), "keelson"), "binary to test, in .build/bin or with a path; CLUSTER_SERVER in the environment is the same")
	serverFlags = flag.String("server-flags", os.Getenv("CLUSTER_SERVER_FLAGS"), "more flags for each server, between blanks; CLUSTER_SERVER_FLAGS is the same")
	seed        = flag.Uint64("seed", testseed.Value(), "seed of everything random")
)

func TestMain(m *testing.M) { lab.Main(m) }
