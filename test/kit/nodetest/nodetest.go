// Package nodetest runs whole servers inside a test. In a test of package bubble, servers and clients use the bubble's network.
package nodetest

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// Node is a server, with the parts that tests look at.
type Node struct {
	*server.Process
	Data  *sqllog.Store
	Group store.Group
}

// Open opens a server. The caller must call Run or Node.Close.
func Open(ctx context.Context, opts config.Options, logger *slog.Logger) (*Node, error) {
	// With the race detector, the default cost takes longer than a login may.
	if opts.BcryptCost == config.Default().BcryptCost {
		opts.BcryptCost = 4
	}
	p, err := server.Open(ctx, opts, server.Environment{Logger: logger, OwnsProcess: true})
	if err != nil {
		return nil, err
	}
	return &Node{Process: p, Data: p.Store().Data, Group: p.Store().Group}, nil
}

// Address returns the address of the first socket for clients.
func (n *Node) Address() string { return n.Sockets()[0].String() }

// Run runs a node until stop is called, or the test ends.
func Run(t *testing.T, n *Node) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- errors.Join(n.Run(ctx), n.Close()) }()
	stopped := false
	stop = func() {
		if stopped {
			return
		}
		stopped = true
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	}
	t.Cleanup(stop)
	return stop
}

func FreeURL(t *testing.T) string { return "http://" + ports.Address(t) }

// AwaitReady waits until the node serves clients.
func AwaitReady(t *testing.T, n *Node) {
	t.Helper()
	await.Value(t, "the server to be ready", n.Store().Ready())
}

// ServeNode runs a node on a free port until the test ends, and returns the node's address.
func ServeNode(t *testing.T, args ...string) string {
	t.Helper()
	args = append(args, "--data-dir", t.TempDir(), "--listen-client-urls", "http://127.0.0.1:0", "--advertise-client-urls", "http://127.0.0.1:1")
	opts, _, err := config.Load(config.Input{Machine: bubble.Machine(t), Args: args})
	if err != nil {
		t.Fatal(err)
	}
	n, err := Open(t.Context(), opts, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- n.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil && !errors.Is(err, context.Canceled) {
			t.Errorf("the node ended: %v", err)
		}
		if err := n.Close(); err != nil {
			t.Errorf("the node was closed: %v", err)
		}
	})
	return n.Address()
}

// Scrape returns the samples of /metrics, keyed by name and labels.
func Scrape(t *testing.T, address string) map[string]float64 {
	t.Helper()
	client := http.Client{Transport: bubble.Transport(t)}
	resp, err := client.Get("http://" + address + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	samples := map[string]float64{}
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		at := strings.LastIndexByte(lines.Text(), ' ')
		if at < 0 {
			continue
		}
		if v, err := strconv.ParseFloat(lines.Text()[at+1:], 64); err == nil {
			samples[lines.Text()[:at]] = v
		}
	}
	return samples
}

// AwaitSamples scrapes a server until one page has all wanted samples, and returns that page. A server counts some things only after
// its client has seen them, and background work moves gauges for a moment.
func AwaitSamples(t *testing.T, address string, want map[string]float64) (page map[string]float64) {
	t.Helper()
	await.Success(t, "the metrics of "+address, func(context.Context) error {
		page = Scrape(t, address)
		var wrong []error
		for name, value := range want {
			if got, found := page[name]; !found {
				wrong = append(wrong, fmt.Errorf("%s is missing", name))
			} else if got != value {
				wrong = append(wrong, fmt.Errorf("%s is %v, want %v", name, got, value))
			}
		}
		return errors.Join(wrong...)
	})
	return page
}

func Must[T any](t *testing.T) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

// Patience is the deadline of a test's waits.
const Patience = 30 * time.Second

func Patient(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), Patience)
	t.Cleanup(cancel)
	return ctx
}
