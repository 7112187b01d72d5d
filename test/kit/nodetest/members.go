package nodetest

import (
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

// Members holds the flag values for each member of a test cluster that runs in this process.
type Members struct {
	Dir, Names, Peers, Clients []string
	// Machine is where all members run.
	Machine machine.Machine
}

func NewMembers(t *testing.T, count int) Members {
	t.Helper()
	dir := t.TempDir()
	m := Members{Machine: bubble.Machine(t)}
	for i := range count {
		m.Names = append(m.Names, fmt.Sprintf("n%d", i))
		m.Dir = append(m.Dir, filepath.Join(dir, m.Names[i]))
		m.Peers, m.Clients = append(m.Peers, FreeURL(t)), append(m.Clients, FreeURL(t))
	}
	return m
}

func (m Members) Open(t *testing.T, i int, state string, more ...string) (*Node, error) {
	t.Helper()
	opts, err := m.Options(i, state, more...)
	if err != nil {
		return nil, err
	}
	return Open(t.Context(), opts, slog.New(slog.DiscardHandler))
}

func (m Members) Options(i int, state string, more ...string) (config.Options, error) {
	var initial []string
	for i, name := range m.Names {
		initial = append(initial, name+"="+m.Peers[i])
	}
	opts, _, err := config.Load(config.Input{Machine: m.Machine, Args: append([]string{
		"--name=" + m.Names[i], "--data-dir=" + m.Dir[i], "--listen-client-urls=" + m.Clients[i], "--advertise-client-urls=" + m.Clients[i],
		"--listen-peer-urls=" + m.Peers[i], "--initial-advertise-peer-urls=" + m.Peers[i], "--initial-cluster=" + strings.Join(initial, ","),
		"--initial-cluster-state=" + state, "--bcrypt-cost=4",
	}, more...)})
	return opts, err
}

// SteadyLeader is a flag for tests on real time that send a request only once. With it, a stall of a busy machine causes no election.
const SteadyLeader = "--election-timeout=3000"

// Start starts all members, and waits until each member knows the client URLs of every member.
func (m Members) Start(t *testing.T, more ...string) (nodes []*Node, stops []func()) {
	t.Helper()
	for i := range m.Names {
		n, err := m.Open(t, i, config.ClusterStateNew, more...)
		if err != nil {
			t.Fatal(err)
		}
		nodes, stops = append(nodes, n), append(stops, Run(t, n))
	}
	for _, n := range nodes {
		await.Until(t, "the client URLs of all members", func() bool {
			all := n.Group.Members()
			return len(all) == len(nodes) && !slices.ContainsFunc(all, func(m *pb.Member) bool { return len(m.ClientURLs) == 0 })
		})
	}
	return nodes, stops
}

// First returns the first members alone.
func (m Members) First(count int) Members {
	return Members{m.Dir[:count], m.Names[:count], m.Peers[:count], m.Clients[:count], m.Machine}
}

func (m Members) StartOne(t *testing.T, i int, more ...string) (*Node, func()) {
	t.Helper()
	n, err := m.Open(t, i, config.ClusterStateNew, more...)
	if err != nil {
		t.Fatal(err)
	}
	return n, Run(t, n)
}
