package continuous

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/s3"
)

// interval is short, so that a few seconds make enough objects for merges.
const interval = 50 * time.Millisecond

// requestTimeout frees a client whose server is paused or has no leader.
const requestTimeout = 2 * time.Second

// server is one process, and a connection that follows it through restarts.
type server struct {
	*launch.Server
	conn  *grpc.ClientConn
	flags []string
}

// store is the servers that serve one store.
type store []*server

// options returns the options of a server that ships its log to b.
func options(t *testing.T, b *bucket, flags ...string) launch.Options {
	t.Helper()
	return launch.Options{
		Dir: t.TempDir(), Env: s3.Environ(),
		Flags: slices.Concat([]string{"--backup-continuous=" + interval.String()}, b.serverFlags(), flags),
	}
}

// start starts one server.
func start(t *testing.T, o launch.Options) store {
	t.Helper()
	return connect(t, launch.Run(t, o))
}

func connect(t *testing.T, servers ...*launch.Server) (s store) {
	t.Helper()
	for _, p := range servers {
		conn, err := dial(p.Endpoint)
		assert.OK(t, err)
		t.Cleanup(func() {
			_ = conn.Close()
			if t.Failed() {
				t.Logf("%s says about its backup:\n%s", p.Endpoint, backupLog(p))
			}
		})
		s = append(s, &server{p, conn, p.Flags})
	}
	return s
}

// backupLog returns the last lines that a server has logged about its backup, or as errors.
func backupLog(p *launch.Server) string {
	text, err := os.ReadFile(p.Log)
	if err != nil {
		return err.Error()
	}
	lines := regexp.MustCompile(`.*("place":|"level":"error"|panic).*`).FindAllString(string(text), -1)
	return strings.Join(lines[max(0, len(lines)-20):], "\n")
}

func alone(t *testing.T, b *bucket, flags ...string) store {
	t.Helper()
	return start(t, options(t, b, flags...))
}

func cluster(t *testing.T, b *bucket, flags ...string) store {
	t.Helper()
	return connect(t, launch.RunCluster(t, 3, options(t, b, flags...))...)
}

// dial returns a connection that reconnects quickly. Requests fail at once while it is disconnected.
func dial(address string) (*grpc.ClientConn, error) {
	const pause = 10 * time.Millisecond
	connect := grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: pause, Multiplier: 1, MaxDelay: pause}, MinConnectTimeout: await.Limit}
	return grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithConnectParams(connect),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))
}

// eventually is await.Until for a condition that costs a request or a process. It shows the last error.
func eventually(t *testing.T, what string, try func(ctx context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	defer cancel()
	tick := time.NewTicker(4 * interval)
	defer tick.Stop()
	var last error
	for {
		err := try(ctx)
		if err == nil {
			return
		}
		if ctx.Err() != nil {
			t.Fatalf("waited %v for %s: %v; before that: %v", await.Limit, what, err, last)
		}
		last = err
		<-tick.C
	}
}

// metric returns the value of keelson_backup_continuous_NAME.
func (s *server) metric(ctx context.Context, name string) (float64, error) {
	return s.sample(ctx, "keelson_backup_continuous_"+name)
}

// sample returns the value of a series.
func (s *server) sample(ctx context.Context, name string) (float64, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+s.Endpoint+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	req.Close = true
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(text)) {
		if value, ok := strings.CutPrefix(line, name+" "); ok {
			return strconv.ParseFloat(strings.TrimSpace(value), 64)
		}
	}
	return 0, fmt.Errorf("%s has no metric %s", s.Endpoint, name)
}

// sum adds up a metric of all servers.
func (s store) sum(t *testing.T, name string) (sum float64) {
	t.Helper()
	for _, srv := range s {
		eventually(t, "the metric "+name, func(ctx context.Context) error {
			value, err := srv.metric(ctx, name)
			sum += value
			return err
		})
	}
	return sum
}

// positive waits until a metric is above 0 on one of the servers, and returns that server.
func (s store) positive(t *testing.T, name string) (found *server) {
	t.Helper()
	eventually(t, "the metric "+name, func(ctx context.Context) (err error) {
		for _, found = range s {
			var value float64
			if value, err = found.metric(ctx, name); value > 0 {
				return nil
			}
		}
		return fmt.Errorf("it is 0 on all servers (%v)", err)
	})
	return found
}

// shipper waits until a server ships the log, and returns it.
func (s store) shipper(t *testing.T) *server {
	t.Helper()
	return s.positive(t, "shipping")
}

func (s store) without(srv *server) store {
	return slices.DeleteFunc(slices.Clone(s), func(other *server) bool { return other == srv })
}

// revision returns the store's current revision.
func (s store) revision(t *testing.T) (rev int64) {
	t.Helper()
	eventually(t, "a read", func(ctx context.Context) error {
		resp, err := pb.NewKVClient(s[0].conn).Range(ctx, &pb.RangeRequest{Key: []byte("none")})
		rev = resp.GetHeader().GetRevision()
		return err
	})
	return rev
}

// each calls a function for all servers at once.
func (s store) each(t *testing.T, do func(*server) error) {
	t.Helper()
	var g errgroup.Group
	for _, srv := range s {
		g.Go(func() error { return do(srv) })
	}
	assert.OK(t, g.Wait())
}
