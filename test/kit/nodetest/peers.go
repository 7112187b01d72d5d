package nodetest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// Site runs servers with --peers in this process, and sees them as an operator does. A test may change the fields between starts.
type Site struct {
	Members
	// Flags are given to every server.
	Flags []string
	// Logs has the log of each server since its last start.
	Logs []*testlog.Log

	t       *testing.T
	metrics []string
	stops   []func()
	faults  []chan error
}

// NewSite prepares count servers. It starts none.
func NewSite(t *testing.T, count int, flags ...string) *Site {
	s := &Site{Members: NewMembers(t, count), Flags: flags, t: t}
	for range count {
		s.Logs, s.metrics, s.stops = append(s.Logs, new(testlog.Log)), append(s.metrics, FreeURL(t)), append(s.stops, func() {})
		s.faults = append(s.faults, make(chan error, 1))
	}
	t.Cleanup(func() {
		s.Stop(s.All()...)
		for i, log := range s.Logs {
			if t.Failed() {
				t.Logf("%s logged:\n%s", s.Names[i], log)
			}
		}
	})
	return s
}

// maxTogether limits the clusters of one test. On a busy machine many more make the dials time out, and the retries keep it that way.
const maxTogether = 3

// Together runs several subtests at once. They mostly wait for timers, so the limit of parallel tests would only make them slow.
func Together(t *testing.T, tests map[string]func(*testing.T)) {
	var all sync.WaitGroup
	running := make(chan struct{}, maxTogether)
	for name, test := range tests {
		running <- struct{}{}
		all.Go(func() {
			defer func() { <-running }()
			t.Run(name, test)
		})
	}
	all.Wait()
}

// All returns the numbers of all servers.
func (s *Site) All() (all []int) {
	for i := range s.Names {
		all = append(all, i)
	}
	return all
}

// List returns the value of --peers.
func (s *Site) List() string {
	var peers []string
	for i, name := range s.Names {
		peers = append(peers, name+"="+s.Peers[i])
	}
	return strings.Join(peers, ",")
}

// Found starts all servers, and waits until they serve. The first one begins as a single server, which saves the wait of a founding.
func (s *Site) Found() *Site {
	s.t.Helper()
	n, stop := s.First(1).StartOne(s.t, 0)
	AwaitReady(s.t, n)
	stop()
	s.Start(s.All()...)
	s.AwaitCluster(s.All()...)
	return s
}

// Start starts servers.
func (s *Site) Start(servers ...int) {
	s.t.Helper()
	for _, i := range servers {
		s.StartWith(i)
	}
}

// StartWith starts a server with more flags.
func (s *Site) StartWith(i int, more ...string) {
	s.t.Helper()
	opts, _, err := config.Load(config.Input{Machine: s.Machine, Args: slices.Concat([]string{
		"--name=" + s.Names[i], "--data-dir=" + s.Dir[i], "--listen-client-urls=" + s.Clients[i], "--listen-metrics-urls=" + s.metrics[i],
		"--peers=" + s.List(), "--bcrypt-cost=4",
	}, s.Flags, more)})
	assert.OK(s.t, err)
	s.Logs[i] = new(testlog.Log)
	host := server.Environment{Logger: s.Logs[i].Logger()}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		p, err := server.Open(ctx, opts, host)
		for p != nil {
			last := p
			p, err = last.Next(ctx, runUntilFault(ctx, last, s.faults[i]))
			err = errors.Join(err, last.Close())
		}
		if err != nil && !errors.Is(err, context.Canceled) {
			host.Logger.Error("the server has exited", "error", err)
		}
	}()
	s.stops[i] = func() { cancel(); <-done }
}

// Fail ends a server's run as if it had met the error. It does not wait.
func (s *Site) Fail(i int, err error) { s.faults[i] <- err }

func runUntilFault(ctx context.Context, p *server.Process, faults <-chan error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ended := make(chan error, 1)
	go func() { ended <- p.Run(ctx) }()
	select {
	case err := <-ended:
		return err
	case err := <-faults:
		cancel()
		return errors.Join(err, <-ended)
	}
}

// Stop stops servers at once, and waits for them.
func (s *Site) Stop(servers ...int) {
	var all sync.WaitGroup
	for _, i := range servers {
		all.Go(s.stops[i])
	}
	all.Wait()
}

// Empty stops servers, and takes their data away.
func (s *Site) Empty(servers ...int) {
	s.t.Helper()
	s.Stop(servers...)
	for _, i := range servers {
		assert.OK(s.t, os.RemoveAll(s.Dir[i]))
	}
}

// Call repeats a call to a server until it succeeds.
func (s *Site) Call(i int, what string, call func(context.Context, *grpc.ClientConn) error) {
	s.t.Helper()
	await.Success(s.t, what+" on "+s.Names[i], func(ctx context.Context) error {
		conn := PlainConn(s.t, strings.TrimPrefix(s.Clients[i], "http://")) // a new connection has no backoff
		defer conn.Close()
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		return call(ctx, conn)
	})
}

// Put writes a key, and returns its revision.
func (s *Site) Put(i int, key string) (revision int64) {
	s.t.Helper()
	s.Call(i, "a put", func(ctx context.Context, conn *grpc.ClientConn) error {
		r, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key)})
		revision = r.GetHeader().GetRevision()
		return err
	})
	return revision
}

// WantKeys fails the test unless each server has exactly these keys, which are sorted and separated by spaces.
func (s *Site) WantKeys(want string, servers ...int) {
	s.t.Helper()
	for _, i := range servers {
		var keys []string
		s.Call(i, "a read", func(ctx context.Context, conn *grpc.ClientConn) error {
			r, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
			for _, kv := range r.GetKvs() {
				keys = append(keys, string(kv.Key))
			}
			return err
		})
		if got := strings.Join(keys, " "); got != want {
			s.t.Fatalf("%s has the keys %q, want %q", s.Names[i], got, want)
		}
	}
}

// AwaitCluster waits until exactly these servers are the voters of one cluster, at their present peer URLs.
func (s *Site) AwaitCluster(servers ...int) {
	s.t.Helper()
	for _, i := range servers {
		s.Call(i, fmt.Sprint("a cluster of ", servers), func(ctx context.Context, conn *grpc.ClientConn) error {
			r, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
			if err != nil {
				return err
			}
			lacks := func(j int) bool {
				return !slices.ContainsFunc(r.Members, func(m *pb.Member) bool {
					return m.Name == s.Names[j] && !m.IsLearner && slices.Equal(m.PeerURLs, s.Peers[j:j+1])
				})
			}
			if len(r.Members) != len(servers) || slices.ContainsFunc(servers, lacks) {
				return fmt.Errorf("the members are %v", r.Members)
			}
			_, err = pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")}) // fails during the founding
			return err
		})
	}
}

// Page returns a page of a server's metrics port. A status other than 200 is an error.
func (s *Site) Page(ctx context.Context, i int, path string) (string, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.metrics[i]+path, nil)
	if err != nil {
		return "", err
	}
	response, err := bubble.Transport(s.t).RoundTrip(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", response.Status, body)
	}
	return string(body), err
}

// scrapePause slows the polling of /metrics, because each page costs milliseconds of processor time.
const scrapePause = 200 * time.Millisecond

// AwaitCondition waits until the metric of a condition has the value 1 or 0 on each server.
func (s *Site) AwaitCondition(name condition.Name, value int, servers ...int) {
	s.t.Helper()
	line := fmt.Sprintf("%s{name=%q} %d\n", condition.Metric, name, value)
	for _, i := range servers {
		if value == 1 && name.Kind().Severity != condition.Advice {
			s.AwaitLog(i, "condition="+string(name)) // the log is much cheaper to poll
		}
		await.Success(s.t, s.Names[i]+" to show "+line, func(ctx context.Context) error {
			page, err := s.Page(ctx, i, "/metrics")
			if err == nil && !strings.Contains(page, line) {
				err = errors.New("it has another value")
				time.Sleep(scrapePause)
			}
			return err
		})
	}
}

// AwaitLog waits until a server has logged a text.
func (s *Site) AwaitLog(i int, text string) {
	s.t.Helper()
	await.Success(s.t, "the log of "+s.Names[i], func(context.Context) error { return s.Logs[i].Has(text) })
}

// AwaitOrders waits until a server with data takes orders. It discards those from before.
func (s *Site) AwaitOrders(i int) {
	s.t.Helper()
	await.Until(s.t, s.Names[i]+" to take orders", func() bool {
		return s.Logs[i].Has("this server is a member") == nil || s.Logs[i].Has("condition=") == nil
	})
}

// NeverLogged fails the test if one of the servers has logged a text since its start.
func (s *Site) NeverLogged(text string, servers ...int) {
	s.t.Helper()
	for _, i := range servers {
		if strings.Contains(s.Logs[i].String(), text) {
			s.t.Errorf("%s has logged %q", s.Names[i], text)
		}
	}
}
