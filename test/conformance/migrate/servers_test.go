package migrate

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// try runs a command and returns its combined output.
func try(t *testing.T, name string, args ...string) (string, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	out, err := exec.CommandContext(ctx, launch.Binary(t, name), args...).CombinedOutput()
	return string(out), err
}

// run runs a command, which has to succeed.
func run(t *testing.T, name string, args ...string) string {
	t.Helper()
	out, err := try(t, name, args...)
	if err != nil {
		t.Fatalf("%s %q failed: %v\n%s", name, args, err, out)
	}
	return out
}

// migrate runs "keelson migrate", which must succeed, and returns its output.
func migrate(t *testing.T, from, to string, more ...string) string {
	t.Helper()
	out := run(t, "keelson", append([]string{"migrate", "--quiet-time=0s", "--from", from, "--to", to}, more...)...)
	if !strings.Contains(out, "equal: ") {
		t.Errorf("migrate --from %s --to %s has no proof:\n%s", from, to, out)
	}
	return out
}

// checkRefused checks that a migration fails with the given reason.
func checkRefused(t *testing.T, reason, from, to string, more ...string) {
	t.Helper()
	out, err := try(t, "keelson", append([]string{"migrate", "--from", from, "--to", to}, more...)...)
	if err == nil || !strings.Contains(out, reason) {
		t.Errorf("migrate --from %s --to %s %q: %v, want an error with %q:\n%s", from, to, more, err, reason, out)
	}
}

// server is a running server process and the gRPC clients connected to it.
type server struct {
	t *testing.T
	*launch.Server
	pb.KVClient
	pb.LeaseClient
	pb.MaintenanceClient
	pb.AuthClient
	pb.WatchClient
}

func connect(t *testing.T, s *launch.Server, opts ...grpc.DialOption) *server {
	conn := s.Dial(t, opts...)
	return &server{t, s, pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewMaintenanceClient(conn), pb.NewAuthClient(conn), pb.NewWatchClient(conn)}
}

// start starts etcd or Keelson on the data directory dir/data, which need not exist.
func start(t *testing.T, name, dir string, flags ...string) *server {
	t.Helper()
	return connect(t, launch.Run(t, launch.Options{Binary: name, Dir: dir, Flags: flags}))
}

func startKine(t *testing.T, endpoint string) *server {
	t.Helper()
	flags := []string{"--endpoint=" + launch.KineEndpoint(endpoint), "--compact-min-retain=0"}
	s := connect(t, launch.Run(t, launch.Options{Binary: "kine", Syntax: launch.Kine, Flags: flags, StopTimeout: await.Limit}))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if _, err := s.Range(ctx, &pb.RangeRequest{Key: []byte("/registry/health")}); err != nil {
		t.Fatalf("kine does not answer: %v", err)
	}
	return s
}

// must returns a function that unwraps a (value, error) result and ends the test on an error.
func must[T any](t *testing.T) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

// lines reads a key range at a revision and formats it with one line per key. Pass version=false for kine, which has no key versions.
func (s *server) lines(key, end string, revision int64, version bool) string {
	s.t.Helper()
	resp := must[*pb.RangeResponse](s.t)(s.Range(s.t.Context(), &pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end), Revision: revision}))
	var b strings.Builder
	fmt.Fprintln(&b, resp.Count)
	for _, kv := range resp.Kvs {
		if !version {
			kv.Version = 0
		}
		fmt.Fprintf(&b, "%q=%q create %d mod %d version %d lease %x\n", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
	}
	return b.String()
}

func (s *server) revision() int64 {
	s.t.Helper()
	return must[*pb.RangeResponse](s.t)(s.Range(s.t.Context(), &pb.RangeRequest{Key: []byte("/registry/health")})).Header.Revision
}

// history returns the content of a range at each revision in [from, to].
func (s *server) history(key, end string, from, to int64, version bool) map[int64]string {
	s.t.Helper()
	all := map[int64]string{}
	for r := from; r <= to; r++ {
		all[r] = s.lines(key, end, r, version)
	}
	return all
}

// hashes returns HashKV at each revision in [from, to].
func (s *server) hashes(from, to int64) map[int64]string {
	s.t.Helper()
	all := map[int64]string{}
	for r := from; r <= to; r++ {
		resp := must[*pb.HashKVResponse](s.t)(s.HashKV(s.t.Context(), &pb.HashKVRequest{Revision: r}))
		all[r] = fmt.Sprint(resp.Hash, " compacted at ", resp.CompactRevision)
	}
	return all
}

// checkSame compares the answers of two servers, revision by revision.
func checkSame(t *testing.T, what string, want, got map[int64]string) {
	t.Helper()
	for r, w := range want {
		if got[r] != w {
			t.Errorf("%s at revision %d:\n%s\nwant\n%s", what, r, got[r], w)
			return
		}
	}
	if len(want) != len(got) {
		t.Errorf("%s: %d revisions, want %d", what, len(got), len(want))
	}
}

// events returns the watch events of the revisions [from, to]. The last argument says whether to include previous values.
// Pass false to compare kine with Keelson: kine lacks previous values that are older than the compact revision.
func (s *server) events(prefix, end string, from, to int64, before bool) string {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()
	w := must[grpc.BidiStreamingClient[pb.WatchRequest, pb.WatchResponse]](s.t)(s.Watch(ctx))
	if err := w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{
		Key: []byte(prefix), RangeEnd: []byte(end), StartRevision: from, PrevKv: true,
	}}}); err != nil {
		s.t.Fatal(err)
	}
	var b strings.Builder
	for {
		resp := must[*pb.WatchResponse](s.t)(w.Recv())
		for _, e := range resp.Events {
			fmt.Fprintf(&b, "%v %q mod %d", e.Type, e.Kv.Key, e.Kv.ModRevision)
			if e.Type == mvccpb.Event_PUT {
				fmt.Fprintf(&b, " =%q create %d lease %x", e.Kv.Value, e.Kv.CreateRevision, e.Kv.Lease)
			}
			if before {
				fmt.Fprintf(&b, " before %q", e.PrevKv.GetValue())
			}
			b.WriteByte('\n')
			if e.Kv.ModRevision >= to {
				return b.String()
			}
		}
	}
}
