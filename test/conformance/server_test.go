package conformance

import (
	"context"
	"flag"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/conformance/launch"
	"github.com/keelson-io/keelson/test/conformance/script"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc"
)

var (
	binDir  = flag.String("bin", "../../.build/bin", "directory of the servers and of etcdctl")
	server  = flag.String("server", "keelson", "the binary under test; etcd proves the tests themselves")
	rewrite = flag.Bool("rewrite", false, "write etcd's answers into the corpus")
)

// binary returns the path of a program, and fails the test if the program is missing.
func binary(tb testing.TB, name string) string {
	tb.Helper()
	path, err := filepath.Abs(filepath.Join(*binDir, name))
	if err != nil {
		tb.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil {
		tb.Fatalf("%v: make build builds keelson, make peers builds etcd and etcdctl", err)
	}
	return path
}

// process is a server process with a connection to it.
type process struct {
	*launch.Process
	conn  *grpc.ClientConn
	flags []string
}

func (p *process) Conn() *grpc.ClientConn { return p.conn }

func (p *process) Restart(ctx context.Context, kill bool) error {
	end := p.Stop
	if kill {
		end = p.Kill
	}
	if err := end(); err != nil {
		return err
	}
	return p.Process.Restart(ctx)
}

// starter returns a function that starts an empty server. The server stops when its test ends.
func starter(name string) script.StartFunc {
	return func(tb testing.TB, flags []string) script.Server {
		tb.Helper()
		return start(tb, binary(tb, name), flags)
	}
}

func start(tb testing.TB, path string, flags []string) *process {
	tb.Helper()
	flags = append(datastoreFlags(tb, path), flags...)
	p, err := launch.Start(tb.Context(), launch.Options{Binary: path, Dir: tb.TempDir(), Flags: flags})
	if err != nil {
		tb.Fatal(err)
	}
	conn, err := script.Dial(p.Endpoint())
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() {
		if err := conn.Close(); err != nil {
			tb.Error(err)
		}
		if err := p.Stop(); err != nil {
			tb.Error(err)
		}
		if tb.Failed() {
			tb.Logf("the end of %s's log:\n%s", filepath.Base(path), p.LogTail())
		}
	})
	if filepath.Base(path) == "etcd" {
		awaitVersions(tb, conn)
	}
	return &process{p, conn, flags}
}

// awaitVersions waits until a new etcd has set its cluster version and then its storage version. Status and Downgrade depend on both.
// etcd serves before that, and on a busy machine each of the two steps can miss its signal and run four seconds late.
func awaitVersions(tb testing.TB, conn *grpc.ClientConn) {
	tb.Helper()
	await.Until(tb, "etcd's storage version", func() bool {
		status, err := pb.NewMaintenanceClient(conn).Status(tb.Context(), &pb.StatusRequest{})
		if err != nil {
			tb.Fatal(err)
		}
		return status.StorageVersion == version.Cluster(status.Version)+".0"
	})
}
