package conformance

import (
	"context"
	"flag"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/test/conformance/script"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

var (
	server  = flag.String("server", "keelson", "the binary under test; etcd proves the tests themselves")
	rewrite = flag.Bool("rewrite", false, "write etcd's answers into the corpus")
)

// process is a server process with a connection to it.
type process struct {
	*launch.Server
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
	return p.Start(ctx)
}

// starter returns a function that starts an empty server. The server stops when its test ends.
func starter(name string) script.StartFunc {
	return func(tb testing.TB, flags []string) script.Server {
		tb.Helper()
		return start(tb, launch.Binary(tb, name), flags)
	}
}

func start(tb testing.TB, path string, flags []string) *process {
	tb.Helper()
	flags = append(datastoreFlags(tb, path), flags...)
	p := launch.Run(tb, launch.Options{Binary: serverBinary(tb, path), Flags: flags, StopAtEnd: true})
	conn := p.Dial(tb)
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
