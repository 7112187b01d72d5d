package picture

import (

	// This part of the package finds out how one machine reaches the others. A server does that when it is asked for its promises, and a command does it
	// if it has a machine's key. The result is a view for package picture.
	//
	// A look changes nothing. It ends within its time, and a machine that does not answer costs no more than that. The package keeps no state.
	"context"
	"errors"
	"net"
	"net/url"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// dialTimeout allows for one lost packet. The kernel answers a dial even if the server is busy.
const dialTimeout = 2500 * time.Millisecond

// LookAtPort makes a new connection to the host of a URL, and closes it at once.
func LookAtPort(ctx context.Context, from machine.Machine, rawURL string) Port {
	u, err := url.Parse(rawURL)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" {
		return Port{}
	}
	return dial(ctx, from, "tcp", u.Host)
}

func dial(ctx context.Context, from machine.Machine, network, address string) Port {
	port := Port{Address: address}
	bounded, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	began := time.Now()
	conn, err := from.Net().Dial(bounded, new(net.Dialer), network, address)
	lookup, isLookup := errors.AsType[*net.DNSError](err)
	failure, isNet := errors.AsType[net.Error](err)
	if failed, ok := errors.AsType[*net.OpError](err); ok && failed.Addr != nil {
		port.IP, _, _ = net.SplitHostPort(failed.Addr.String())
	}
	switch took := time.Since(began); {
	case err == nil:
		port.IP, _, _ = net.SplitHostPort(conn.RemoteAddr().String()) // a socket's path has none
		conn.Close()
		port.Reach = Open
	case isLookup && !lookup.IsTimeout && bounded.Err() == nil:
		port.Reach = NoName
	case errors.Is(err, syscall.ECONNREFUSED), errors.Is(err, syscall.ENOENT):
		port.Reach = Refused
	case errors.Is(err, syscall.EHOSTUNREACH), errors.Is(err, syscall.ENETUNREACH):
		port.Reach = NoRoute
	case took < dialTimeout, took > dialTimeout+time.Second: // the caller had too little time, or this process was starved
	case isLookup:
		port.Reach = NoDNS
	case isNet && failure.Timeout():
		port.Reach = Silent
	}
	return port
}

// LookAt tries both ports of a machine.
func LookAt(ctx context.Context, from machine.Machine, m trust.Machine) Observation {
	s := Observation{Name: m.Name, Recorded: true, Leaving: m.State == trust.Leaving, ClientURL: m.ClientURL}
	var peer sync.WaitGroup
	peer.Go(func() { s.Peer = LookAtPort(ctx, from, m.PeerURL) })
	s.Client = LookAtPort(ctx, from, m.ClientURL)
	peer.Wait()
	return s
}

// LookAtHistories returns the picture of servers with peers. ask returns their answers in the order of the list, and the ports are tried meanwhile.
func LookAtHistories(ctx context.Context, from machine.Machine, all selfmanage.Peers, ask func() selfmanage.Survey) *Picture {
	histories := make([]History, len(all))
	var looking sync.WaitGroup
	for i, p := range all {
		looking.Go(func() {
			if u, err := url.Parse(p.URL); err == nil && strings.HasPrefix(u.Scheme, "unix") {
				histories[i].Port = dial(ctx, from, "unix", u.Host+u.Path)
			} else {
				histories[i].Port = LookAtPort(ctx, from, p.URL)
			}
		})
	}
	for i, a := range ask() {
		histories[i].Answer = a
	}
	looking.Wait()
	return Compose(Evidence{Now: from.Now(), Histories: histories})
}

// Asker has the key of a machine.
type Asker interface {
	Describe(ctx context.Context, m trust.Machine, q pki.Question) (pki.Description, error)
}

// LookResult is an observation, with the overview if one was asked for and given.
type LookResult struct {
	Observation
	Overview []byte
}

// LookAtRecorded looks at machines of the record, all at once.
func LookAtRecorded(ctx context.Context, from machine.Machine, asker Asker, all []trust.Machine, q pki.Question) []LookResult {
	results := make([]LookResult, len(all))
	var looking sync.WaitGroup
	for i, m := range all {
		r := &results[i]
		looking.Go(func() {
			var ports sync.WaitGroup
			ports.Go(func() { r.Observation = LookAt(ctx, from, m) })
			d, err := asker.Describe(ctx, m, q)
			ports.Wait()
			r.take(d, err)
		})
	}
	looking.Wait()
	return results
}

func (r *LookResult) take(d pki.Description, err error) {
	r.Runs, r.Overview = d.Runs, d.Overview
	if v := DecodeView(d.View); v != nil {
		r.Self = v.Self
	}
	if !errors.Is(err, pki.ErrForeignServer) {
		return
	}
	if r.Peer.Address != "" {
		r.Peer.Reach = Foreign
	} else {
		r.Client.Reach = Foreign
	}
}

// OwnAddresses returns the IP addresses of a machine, without those of the loopback interface. A simulated machine has none.
func OwnAddresses(m machine.Machine) (all []string) {
	own, _ := m.Addresses() // a sandbox may hide them
	for _, prefix := range own {
		if prefix.Addr().IsGlobalUnicast() {
			all = append(all, prefix.Addr().String())
		}
	}
	return all
}
