package load

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/keelson-io/keelson/test/bench/server"
)

// Connections is the number of connections that the clients of a load share. All benchmarked servers get the same number.
const Connections = 4

// probe is a key that is never written. Clients read it to check that a server answers.
const probe = "/bench/probe"

// Run is one run of one load on one server.
type Run struct {
	Spec server.Spec
	// Scale multiplies durations and numbers of keys. 1 is a full run.
	Scale float64
	// FlashTime is how long the load "flash" counts writes. 0: the constant FlashTime.
	FlashTime time.Duration
	// Ops is normally 0. If it is positive, a load that would run for a fixed time performs this many operations per client instead.
	Ops int
	// Connections is how many connections the clients share.
	Connections int
	// Dir is an empty directory for this run. The caller deletes it afterwards.
	Dir string
	// Keep is a directory for data that is reused in later rounds. Each combination of load and server has its own.
	Keep string
	// Shared is a directory for data that the loads of one round share. Each server has its own.
	Shared string
	// LogFile receives the server's output.
	LogFile string
	// Profile is the file for the server's CPU profile. Empty: no profile.
	Profile string
	// Values are the values to write.
	Values *Values
	// Log receives progress messages.
	Log *slog.Logger

	user string // the clients log in as this user; "": no login
}

// Do runs the load. If the leader changes, Do tries again, up to maxLeaderAttempts times in all. l.Timeout limits each attempt.
// All the load's processes stop before Do returns.
func (l Load) Do(ctx context.Context, r *Run) (Figures, error) {
	figures, err := l.runWithStableLeader(ctx, r)
	if err != nil {
		return nil, err // the caller adds the names of the load and the server
	}
	for _, m := range l.Measures {
		if _, ok := figures[m.ID]; !ok && l.measures(m, r.Spec) {
			return nil, fmt.Errorf("%w: the load has given no figure %s", ErrWrong, m.ID)
		}
	}
	return figures, nil
}

func (r *Run) time(d time.Duration) time.Duration { return time.Duration(float64(d) * r.Scale) }

// number returns n multiplied by r.Scale. The second argument is a lower bound for the result.
func (r *Run) number(n, least int) int { return max(least, int(float64(n)*r.Scale)) }

// node is the system under test: one running server, or several that serve the same data. A node also holds the connections.
type node struct {
	spec       server.Spec
	procs      []*server.Process
	opts       []server.Options // the options of each process
	database   *server.Postgres // nil without Postgres
	user       string           // the clients log in as this user; "": no login
	log        string
	conns      []conn
	shared     []conn     // the subset of conns that the clients share
	leadership leadership // the leader and term at the start
	// serving is when the first read was answered.
	serving time.Time
}

type conn struct {
	*clientv3.Client
	at int // the server's index
}

// start starts the servers with dir as the data directory, and Postgres too if they need it. It returns once every server has answered
// a linearizable read of k.key.
func (r *Run) start(ctx context.Context, dir string, k known) (*node, error) {
	n := &node{spec: r.Spec, log: r.LogFile}
	err := r.startAll(ctx, n, dir)
	if err == nil {
		err = n.await(ctx, k)
	}
	if err == nil && r.Spec.Pair() {
		err = n.awaitPair(ctx)
	}
	if err == nil && r.Spec.Raft {
		n.leadership, err = n.awaitLeader(ctx, n.all())
	}
	if err != nil {
		_, stopErr := n.stop(ctx)
		return nil, fmt.Errorf("wait until it serves: %w (%v), see %s", err, stopErr, r.LogFile)
	}
	return n, nil
}

// startAll starts the server processes. If it fails, n holds the processes that have started, so that the caller can stop them.
func (r *Run) startAll(ctx context.Context, n *node, dir string) error {
	opts := server.Options{Dir: dir, Log: r.LogFile, Pprof: r.Profile != "", Witness: dir + "-witness"}
	if r.Spec.Raft {
		var err error
		if opts.Cluster, err = server.NewCluster(r.Spec); err != nil {
			return err
		}
	}
	for i := range max(1, r.Spec.Processes) {
		if r.Spec.Postgres {
			var err error
			if n.database == nil {
				n.database, err = server.StartPostgres(ctx)
			}
			if err != nil {
				return err
			}
			opts.Database = n.database.URL(i)
		}
		opts.Member = i
		p, err := server.Start(r.Spec, opts)
		if err != nil {
			return err
		}
		n.procs, n.opts = append(n.procs, p), append(n.opts, opts)
		if i == 0 && r.Spec.Postgres && r.Spec.RoundTrip > 0 {
			// Let the first server create the schema alone.
			if err := n.awaitOne(ctx, i, known{key: probe}); err != nil {
				return err
			}
		}
		opts.Dir, opts.Log = fmt.Sprintf("%s-%d", dir, i+2), fmt.Sprintf("%s-%d", r.LogFile, i+2)
	}
	return nil
}

// known is a key and its expected value. An empty value means that the key must not exist.
type known struct{ key, value string }

// fresh starts the servers on empty storage, and connects the clients to the servers that w selects.
func (r *Run) fresh(ctx context.Context, w target) (*node, error) {
	n, err := r.start(ctx, filepath.Join(r.Dir, "data"), known{key: probe})
	if err != nil {
		return nil, err
	}
	if r.user != "" {
		err = n.enableAuth(ctx, r.user)
	}
	if err := errors.Join(err, n.connectAll(ctx, r.Connections, n.at(w))); err != nil {
		_, _ = n.stop(ctx)
		return nil, err
	}
	return n, nil
}

// connectAll opens the clients' shared connections. It rounds the total up, so that every server gets the same number.
func (n *node) connectAll(ctx context.Context, total int, servers []int) error {
	among := len(servers)
	total += (among - total%among) % among
	n.shared = nil
	open := slices.Clone(n.conns)
	for len(n.shared) < total {
		at := servers[len(n.shared)%among]
		if i := slices.IndexFunc(open, func(c conn) bool { return c.at == at }); i >= 0 {
			n.shared = append(n.shared, open[i])
			open = slices.Delete(open, i, i+1)
			continue
		}
		c, err := n.connect(ctx, at)
		if err != nil {
			return err
		}
		n.shared = append(n.shared, c)
	}
	return nil
}

// await waits until all servers answer. It keeps one connection to each.
func (n *node) await(ctx context.Context, k known) error {
	for at := range n.procs {
		if err := n.awaitOne(ctx, at, k); err != nil {
			return err
		}
	}
	return nil
}

func (n *node) awaitOne(ctx context.Context, at int, k known) error {
	return poll(ctx, n.procs[at], 2*time.Millisecond, func() error { return n.ask(ctx, at, k) })
}

// poll waits until the server's port is open. Then it repeats the callback until the callback succeeds or returns ErrWrong.
// The interval is fixed, unlike that of await.Poll, because it is the resolution of the measured start times.
func poll(ctx context.Context, p *server.Process, interval time.Duration, try func() error) error {
	var lastErr error
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w, at last %v", ctx.Err(), lastErr)
		case <-p.Exited():
			return server.ErrExited
		case <-tick.C:
		}
		// Try a plain TCP connection first, because gRPC would wait a second after its first failure to connect.
		conn, err := net.Dial("tcp", p.Client)
		if err != nil {
			lastErr = err
			continue
		}
		_ = conn.Close()
		if lastErr = try(); lastErr == nil || errors.Is(lastErr, ErrWrong) {
			return lastErr
		}
	}
}

// ask opens a connection and reads k.key. If the value equals k.value, the connection is added to n.conns.
func (n *node) ask(ctx context.Context, at int, k known) error {
	client, err := dial(n.procs[at].Client, n.user)
	if err != nil {
		return err
	}
	resp, err := client.Get(ctx, k.key)
	if err != nil {
		_ = client.Close()
		return err
	}
	if n.serving.IsZero() {
		n.serving = time.Now()
	}
	if got := string(firstValue(resp)); got != k.value {
		_ = client.Close()
		return fmt.Errorf("%w: %s has a value of %d bytes, want %d", ErrWrong, k.key, len(got), len(k.value))
	}
	n.conns = append(n.conns, conn{client, at})
	return nil
}

func firstValue(resp *clientv3.GetResponse) []byte {
	if len(resp.Kvs) == 0 {
		return nil
	}
	return resp.Kvs[0].Value
}

// connect opens another connection to a server and checks it with a read.
func (n *node) connect(ctx context.Context, at int) (conn, error) {
	client, err := dial(n.procs[at].Client, n.user)
	if err != nil {
		return conn{}, err
	}
	c := conn{client, at}
	n.conns = append(n.conns, c)
	if _, err := c.Get(ctx, probe); err != nil {
		return conn{}, fmt.Errorf("open a connection: %w", err)
	}
	return c, nil
}

// redialDelay is the pause before a reconnect. It is short, so that clients reach a restarted server quickly.
const redialDelay = 50 * time.Millisecond

// dial returns a client for a server. The password equals the user name.
func dial(address, user string) (*clientv3.Client, error) {
	client, err := clientv3.New(clientv3.Config{
		Endpoints:       []string{"http://" + address},
		Username:        user,
		Password:        user,
		Logger:          zap.NewNop(),
		MaxUnaryRetries: 1, // a single attempt
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{BaseDelay: redialDelay, Multiplier: 1, MaxDelay: redialDelay}, MinConnectTimeout: time.Second,
		})},
	})
	if err != nil {
		return nil, fmt.Errorf("make a client: %w", err)
	}
	return client, nil
}

// conn returns the connection of client i.
func (n *node) conn(i int) conn { return n.shared[i%len(n.shared)] }

// stop closes the connections and stops the servers and the database. It returns the sum of the servers' I/O counters.
func (n *node) stop(ctx context.Context) (server.IO, error) {
	for _, c := range n.conns {
		_ = c.Close()
	}
	n.conns = nil
	var sum server.IO
	var errs []error
	for i := range n.procs {
		// Stop the leader last. Otherwise it would spend seconds transferring leadership to a member that is about to stop.
		p := n.procs[(n.leadership.leader+1+i)%len(n.procs)]
		// Allow a clean shutdown even after the load's timeout.
		io, err := p.Stop(context.WithoutCancel(ctx))
		sum.WriteBytes += io.WriteBytes
		errs = append(errs, err)
	}
	if n.database != nil {
		errs = append(errs, n.database.Close(n.log))
		n.database = nil
	}
	return sum, errors.Join(errs...)
}

func (n *node) revision(ctx context.Context) (int64, error) {
	resp, err := n.conns[0].Get(ctx, probe)
	if err != nil {
		return 0, fmt.Errorf("read the revision: %w", err)
	}
	return resp.Header.Revision, nil
}
