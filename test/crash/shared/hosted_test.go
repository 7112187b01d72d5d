package shared

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/hosted"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

const (
	hostedStores = 20
	// idleTime is shorter than most pauses between a store's visits. So stores are loaded and unloaded during the faults.
	idleTime = 100 * time.Millisecond
	// A visit has visitors clients with visitRequests requests each.
	visitors, visitRequests = 3, 20
)

// TestHostedHistories records a history on each of 20 stores, while their hosts and Postgres fail.
func TestHostedHistories(t *testing.T) {
	options := hosted.Options{Flags: []string{"--idle-time=" + idleTime.String()}}
	t.Run("postgres", func(t *testing.T) {
		o, db := options, pg.Run(t, pg.Options{Durable: true})
		o.Hosts, o.Flags = 2, append(o.Flags, "--datastore="+db.URL(database))
		runHosted(t, hosted.Run(t, o), db, "kill -9 of a server", "the database is restarted", "kill -9 of the database and a server",
			"all backends are terminated, again and again", "a server is restarted")
	})
	t.Run("directory", func(t *testing.T) {
		runHosted(t, hosted.Run(t, options), nil, "kill -9 of a server", "a server is restarted", "kill -9 of a server, twice")
	})
}

// tenant is the drill of one hosted store. It has connections only during a visit.
type tenant struct {
	*drill
	site   *hosted.Site
	name   string
	cert   *testcert.Cert
	visits int
}

func runHosted(t *testing.T, site *hosted.Site, db *pg.Server, faults ...string) {
	t.Logf("-seed=%d", *seed)
	var tenants []*tenant
	for i := range hostedStores {
		tenants = append(tenants, newTenant(t, site, i))
	}
	each := func(what string, do func(*tenant) error) {
		var all sync.WaitGroup
		for _, s := range tenants {
			all.Go(func() {
				if err := do(s); err != nil {
					t.Errorf("-seed=%d, %s, %s: %v", *seed, s.name, what, err)
				}
			})
		}
		all.Wait()
	}
	known := append(serverFaults(), databaseFaults()...)
	whole := &drill{deployment: &deployment{servers: site.Hosts, database: db}, t: t, rng: rand.New(rand.NewPCG(*seed, 0))}
	for _, name := range faults {
		var over atomic.Bool
		var visiting sync.WaitGroup
		before := answered.Load()
		visiting.Go(func() { each(name, func(s *tenant) error { return s.visitUntil(&over) }) })
		await.Until(t, "the first answers", func() bool { return answered.Load() >= before+hostedStores*visitRequests })
		if err := known[slices.IndexFunc(known, func(f fault) bool { return f.name == name })].inject(t.Context(), whole); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		over.Store(true)
		visiting.Wait()
		if t.Failed() {
			return
		}
		await.Until(t, "the unloading of all stores", func() bool {
			list, err := site.Stores.List(t.Context(), new(adminpb.StoreListRequest))
			return err == nil && !slices.ContainsFunc(list.Stores, func(s *adminpb.StoreInfo) bool { return s.Use.GetLoaded() })
		})
	}
	each("at the end", func(s *tenant) error {
		defer s.connect()()
		return errors.Join(s.finish(), s.checkCounts(len(faults)/2))
	})
	for _, s := range tenants {
		inOrder, inAny := s.judge()
		info, err := site.Stores.Show(t.Context(), &adminpb.StoreRequest{Name: s.name})
		if err == nil && db != nil {
			err = whole.verifyLog(info.Location)
		}
		if err := errors.Join(inOrder, inAny, err); err != nil {
			t.Errorf("-seed=%d, %s: %v", *seed, s.name, err)
			s.saveArtifacts()
		}
	}
}

func newTenant(t *testing.T, site *hosted.Site, n int) *tenant {
	s := &tenant{site: site, name: fmt.Sprint("store-", n), drill: &drill{
		deployment: &deployment{servers: site.Hosts}, t: t, seed: *seed*hostedStores + uint64(n), recorder: history.NewRecorder(),
	}}
	s.rng = rand.New(rand.NewPCG(s.seed, 0))
	for i := range site.Hosts {
		s.views = append(s.views, everything(fmt.Sprintf("of host %d", i), 1))
	}
	var err error
	if s.cert, err = site.Create(t.Context(), s.name); err != nil {
		t.Fatal(err)
	}
	return s
}

// answered counts the requests that any store has answered.
var answered atomic.Int64

func countAnswer(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	err := invoke(ctx, method, request, response, conn, opts...)
	if err == nil {
		answered.Add(1)
	}
	return err
}

// connect dials each host, and resumes that host's watcher. The result closes the connections.
func (s *tenant) connect() (leave func()) {
	s.ctx, s.stop = context.WithCancel(s.t.Context())
	s.conns = nil
	for i := range s.servers {
		conn, err := s.site.Dial(i, s.cert, grpc.WithUnaryInterceptor(countAnswer), grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.5, MaxDelay: 500 * time.Millisecond}, MinConnectTimeout: requestTimeout / 2,
		}))
		if err != nil {
			panic(err) // Dial only parses its arguments
		}
		s.conns = append(s.conns, conn)
	}
	for i := range s.servers {
		s.watch(s.views[i], rand.New(rand.NewPCG(s.seed, 1)), 0, i)
	}
	return func() {
		s.stop()
		s.watching.Wait()
		for _, conn := range s.conns {
			conn.Close()
		}
	}
}

// visitUntil visits the store, with pauses, until the fault is over. Then each host must serve, and the watchers must catch up.
func (s *tenant) visitUntil(over *atomic.Bool) error {
	for !over.Load() {
		time.Sleep(s.randomMillis(0, 500))
		leave := s.connect()
		s.load()
		leave()
	}
	defer s.connect()()
	if err := s.awaitRecovery(); err != nil {
		return err
	}
	s.load()
	return s.settle()
}

func (s *tenant) load() {
	var conns []grpc.ClientConnInterface
	for _, c := range s.conns {
		conns = append(conns, c)
	}
	s.visits++
	(&history.Load{
		Seed: s.seed, Round: s.visits, Clients: visitors, Roaming: 1, Requests: visitRequests, Keys: keys, Pause: 4 * pause,
		Patience: requestTimeout, Persistent: true, CompactTo: s.compactTo, Recorder: s.recorder,
	}).Run(s.t.Context(), conns, -1, nil)
}
