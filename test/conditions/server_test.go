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
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/test/child"
	kt "github.com/keelson-io/keelson/test/kinetest"
	"github.com/keelson-io/keelson/test/ports"
)

const binDir, keelson = "../../.build/bin/", binDir + "keelson-clock"

// server is a program that can be started several times on the same data and ports.
type server struct {
	t                       *testing.T
	name, dir, clock        string
	endpoint, peer, metrics string
	// program has the words before the server's flags.
	program []string
	process *child.Process
	conn    *grpc.ClientConn
	ahead   time.Duration
}

func newServer(t *testing.T) *server {
	s := &server{t: t, name: "n0", dir: t.TempDir(), clock: filepath.Join(t.TempDir(), "clock"), program: []string{keelson}}
	s.endpoint, s.peer, s.metrics = ports.Address(t), "http://"+ports.Address(t), ports.Address(t)
	return s
}

// serve starts a new server, and waits until it serves.
func serve(t *testing.T, flags ...string) *server { return newServer(t).start(flags...).ready() }

// cluster starts members, and waits until they serve.
func cluster(t *testing.T, count int) (all []*server) {
	var peers []string
	for i := range count {
		s := newServer(t)
		s.name = fmt.Sprint("n", i)
		all = append(all, s)
		peers = append(peers, s.name+"="+s.peer)
	}
	for _, s := range all {
		s.start("--initial-cluster=" + strings.Join(peers, ","))
	}
	for _, s := range all {
		s.ready()
	}
	return all
}

// start stops the server if it runs, and starts it with these flags.
func (s *server) start(flags ...string) *server {
	return s.launch(append([]string{
		"--name=" + s.name, "--data-dir=" + s.dir, "--listen-client-urls=http://" + s.endpoint, "--advertise-client-urls=http://" + s.endpoint,
		"--listen-peer-urls=" + s.peer, "--initial-advertise-peer-urls=" + s.peer, "--listen-metrics-urls=http://" + s.metrics, "--bcrypt-cost=4",
	}, flags...)...)
}

func (s *server) launch(args ...string) *server {
	s.stop()
	cmd := exec.Command(s.program[0], slices.Concat(s.program[1:], args)...)
	cmd.Env = append(os.Environ(), "CLOCK_FILE="+s.clock)
	s.process = child.Run(s.t, cmd)
	conn, err := grpc.NewClient(s.endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	kt.OK(s.t, err)
	s.conn = conn
	s.t.Cleanup(func() { conn.Close() })
	return s
}

func (s *server) stop() {
	if s.process.Running() {
		s.conn.Close()
		kt.OK(s.t, s.process.Stop(kt.Context(s.t)))
	}
}

// await fails at once if the server exits.
func (s *server) await(what string, check func(context.Context) error) {
	s.t.Helper()
	kt.OK(s.t, s.process.Await(kt.Context(s.t), what, check))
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
	resp, err := pb.NewKVClient(s.conn).Put(kt.Context(s.t), &pb.PutRequest{Key: []byte(key), Value: value})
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
	_, err := pb.NewKVClient(s.conn).Compact(kt.Context(s.t), &pb.CompactionRequest{Revision: revision, Physical: true})
	kt.OK(s.t, err)
}

func (s *server) state() *pb.StatusResponse {
	resp, err := pb.NewMaintenanceClient(s.conn).Status(kt.Context(s.t), &pb.StatusRequest{})
	kt.OK(s.t, err)
	return resp
}

// pass moves the server's clock forward.
func (s *server) pass(d time.Duration) {
	s.ahead += d
	seconds := fmt.Sprint(int(s.ahead.Seconds()))
	kt.OK(s.t, os.WriteFile(s.clock+".new", []byte(seconds), 0o600))
	kt.OK(s.t, os.Rename(s.clock+".new", s.clock))
	kt.OK(s.t, s.process.AwaitLog(kt.Context(s.t), "off by "+seconds+" s"))
}

// run runs a client's command on this server. If the command prints nothing, the result is its error.
func (s *server) run(args ...string) (stdout string, code int) {
	var stderr strings.Builder
	cmd := exec.CommandContext(s.t.Context(), keelson, args...)
	if !slices.Contains(args, "--endpoints") {
		cmd.Args = append(cmd.Args, "--endpoints="+s.endpoint)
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
	program, err := filepath.Abs(keelson)
	kt.OK(t, err)
	cmd := exec.CommandContext(kt.Context(t), "bash", "-c", `keelson() { "$0" "$@"; }; `+line, program)
	cmd.Dir = t.TempDir()
	if out, err := cmd.CombinedOutput(); err != nil || line == "" {
		t.Fatalf("%q: %v\n%s", line, err, out)
	}
	return cmd.Dir
}
