package server

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/test/kit/delay"
	"github.com/keelson-io/keelson/test/kit/relay"
	"github.com/keelson-io/keelson/test/kit/standin"
)

// KinePostgresKept is the name of kine with 30 idle connections.
const KinePostgresKept = "kine-postgres-30"

// FarPostgresSpecs lists the servers that are measured with Postgres across a network.
func FarPostgresSpecs(bin string) []Spec {
	// Open connections stay unlimited, because kine would deadlock: see kineConnections.
	kept := func(p ports, o Options) []string {
		return append(kinePostgresArgs(p, o), "--datastore-max-idle-connections=30")
	}
	return []Spec{
		{Name: KinePostgresKept, Title: "kine 0.18.0, 30 idle connections", Binary: filepath.Join(bin, "kine"), Postgres: true, args: kept},
		{Name: KeelsonPostgres, Title: "Keelson", Binary: filepath.Join(bin, "keelson"), Pprof: "--enable-pprof", Postgres: true, args: keelsonPostgresArgs},
	}
}

// Pair reports whether the processes are two members of Keelson. They need Options.Witness.
func (s Spec) Pair() bool { return s.Raft && s.Processes == 2 && s.Name != EtcdRaft }

// pairArgs turns a member's flags into those for a pair.
func pairArgs(args []string, witness string) ([]string, error) {
	if err := os.MkdirAll(witness, 0o700); err != nil {
		return nil, fmt.Errorf("make the witness: %w", err)
	}
	for i := range args {
		args[i] = strings.Replace(args[i], "--initial-cluster=", "--peers=", 1)
	}
	return append(args, "--witness="+witness), nil
}

// startProxies puts a proxy before both ports of a server, and before its database if it has one. It returns the database's new URL.
// The proxies run until ctx ends.
func (s Spec) startProxies(ctx context.Context, p ports, database string) (string, error) {
	if _, err := s.startProxy(ctx, p.farPeer, p.peer); err != nil {
		return "", err
	}
	if _, err := s.startProxy(ctx, p.farClient, p.client); err != nil || database == "" {
		return "", err
	}
	u, err := url.Parse(database)
	if err != nil {
		return "", err
	}
	u.Host, err = s.startProxy(ctx, "127.0.0.1:0", u.Host)
	return u.String(), err
}

// startProxy returns the address on which the new proxy listens.
func (s Spec) startProxy(ctx context.Context, listen, target string) (string, error) {
	l, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(netip.MustParseAddrPort(listen)))
	if err != nil {
		return "", fmt.Errorf("start a proxy: %w", err)
	}
	go (&relay.Relay{Dial: relay.To(target), Delay: s.RoundTrip / 2}).Serve(ctx, l)
	return l.Addr().String(), nil
}

// slowSyncs is a function for child.Options.Enter.
func (s Spec) slowSyncs() error {
	// If the wait fails, the load notices a write that is too fast.
	return standin.SlowSyncs(func() { _ = delay.Until(time.Now().Add(s.SyncDelay)) })
}
