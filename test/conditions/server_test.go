package conditions

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// keelson is the binary whose clock a test can set.
const keelson = "keelson-clock"

// server is a server with a clock and a metrics port of its own.
type server struct {
	*launch.Server
	t              *testing.T
	clock, metrics string
	conn           *grpc.ClientConn
	ahead          time.Duration
	// fellows are all servers of the test that a plan may name. It is empty if there is only this one.
	fellows []*server
}

func newServer(t *testing.T) *server {
	s := &server{t: t, clock: filepath.Join(t.TempDir(), "clock"), metrics: ports.Address(t)}
	s.Server = launch.Prepare(t, launch.Options{
		Binary: keelson, Name: "n0", DataDir: t.TempDir(), NoInitialCluster: true, Env: []string{"CLOCK_FILE=" + s.clock}, StopTimeout: await.Limit,
	})
	return s
}

// serve starts a new server, and waits until it serves.
func serve(t *testing.T, flags ...string) *server { return newServer(t).start(flags...).ready() }

// serveLater is like serve, for a store that gets its flags only after it has begun. It would not begin beside another store's backup,
// or with a destination that cannot be read.
func serveLater(t *testing.T, flags ...string) *server {
	s := serve(t)
	s.stop()
	return s.start(flags...).ready()
}

// cluster starts members, and waits until they serve.
func cluster(t *testing.T, count int) (all []*server) {
	var peers []string
	for i := range count {
		s := newServer(t)
		s.Name = fmt.Sprint("n", i)
		all = append(all, s)
		peers = append(peers, s.Name+"="+s.PeerURL)
	}
	for _, s := range all {
		s.fellows = all
		s.start("--initial-cluster=" + strings.Join(peers, ","))
	}
	return settled(all)
}

// settled waits for the writes in which members publish their URLs. A member that has lost a file exits at the next write.
func settled(all []*server) []*server {
	for _, s := range all {
		s.ready().await("the URLs of all members", func(ctx context.Context) error {
			list, err := pb.NewClusterClient(s.conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
			if slices.ContainsFunc(list.GetMembers(), func(m *pb.Member) bool { return len(m.ClientURLs) == 0 }) {
				return fmt.Errorf("got %v", list.Members)
			}
			return err
		})
	}
	return all
}

// start stops the server if it runs, and starts it with these flags.
func (s *server) start(flags ...string) *server {
	return s.startAs(launch.Etcd, append([]string{"--listen-metrics-urls=http://" + s.metrics, "--bcrypt-cost=4"}, flags...)...)
}

func (s *server) startAs(syntax launch.Syntax, flags ...string) *server {
	s.stop()
	s.Syntax, s.Flags = syntax, flags
	assert.OK(s.t, s.Launch())
	s.t.Cleanup(s.Process.Kill) // before the end of anything that these flags name
	s.conn = s.Dial(s.t, launch.FailFast)
	return s
}

func (s *server) stop() {
	if s.Running() {
		s.conn.Close()
		assert.OK(s.t, s.Stop())
	}
}

// await fails at once if the server exits.
func (s *server) await(what string, check func(context.Context) error) {
	s.t.Helper()
	assert.OK(s.t, s.Await(await.Context(s.t), what, check))
}

func (s *server) ready() *server {
	s.t.Helper()
	s.await("a read", func(ctx context.Context) error {
		s.conn.ResetConnectBackoff()
		_, err := pb.NewKVClient(s.conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		return err
	})
	return s
}

// valueBytes is the size of each value that a test writes.
const valueBytes = 50_000

func (s *server) tryPut(key string) (revision int64, _ error) {
	value := make([]byte, valueBytes)
	rand.Read(value)
	resp, err := pb.NewKVClient(s.conn).Put(await.Context(s.t), &pb.PutRequest{Key: []byte(key), Value: value})
	return resp.GetHeader().GetRevision(), err
}

// put writes a key several times.
func (s *server) put(key string, times int) (revision int64) {
	s.t.Helper()
	for range times {
		s.await("a write", func(context.Context) (err error) {
			revision, err = s.tryPut(key)
			return err
		})
	}
	return revision
}

// fill writes until the server has no space.
func (s *server) fill() {
	s.t.Helper()
	s.await("a refused write", func(context.Context) (err error) {
		for err == nil {
			_, err = s.tryPut("k")
		}
		if strings.Contains(err.Error(), "space exceeded") {
			return nil
		}
		return err
	})
}

func (s *server) compact(revision int64) {
	_, err := pb.NewKVClient(s.conn).Compact(await.Context(s.t), &pb.CompactionRequest{Revision: revision, Physical: true})
	assert.OK(s.t, err)
}

func (s *server) state() *pb.StatusResponse {
	resp, err := pb.NewMaintenanceClient(s.conn).Status(await.Context(s.t), &pb.StatusRequest{})
	assert.OK(s.t, err)
	return resp
}

// pass moves the server's clock forward.
func (s *server) pass(d time.Duration) {
	s.ahead += d
	seconds := fmt.Sprint(int(s.ahead.Seconds()))
	assert.OK(s.t, os.WriteFile(s.clock+".new", []byte(seconds), 0o600))
	assert.OK(s.t, os.Rename(s.clock+".new", s.clock))
	assert.OK(s.t, s.AwaitLog(await.Context(s.t), "off by "+seconds+" s"))
}

// run runs a client's command on this server. If the command prints nothing, the result is its error.
func (s *server) run(args ...string) (stdout string, code int) {
	var stderr strings.Builder
	cmd := exec.CommandContext(s.t.Context(), launch.Binary(s.t, keelson), args...)
	if !slices.Contains(args, "--endpoints") {
		cmd.Args = append(cmd.Args, "--endpoints="+s.Endpoint)
	}
	cmd.Stderr = &stderr
	out, _ := cmd.Output() // the code tells
	return cmp.Or(string(out), stderr.String()), cmd.ProcessState.ExitCode()
}

func (s *server) mustRun(args ...string) {
	s.t.Helper()
	if out, code := s.run(args...); code != 0 {
		s.t.Fatalf("%v exits with %d: %s", args, code, out)
	}
}

// paste runs a line in a shell, and returns the directory in which it ran.
func paste(t *testing.T, line string) (dir string) {
	t.Helper()
	cmd := exec.CommandContext(await.Context(t), "bash", "-c", `keelson() { "$0" "$@"; }; `+line, launch.Binary(t, keelson))
	cmd.Dir = t.TempDir()
	if out, err := cmd.CombinedOutput(); err != nil || line == "" {
		t.Fatalf("%q: %v\n%s", line, err, out)
	}
	return cmd.Dir
}
