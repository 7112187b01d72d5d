package peer

import (
	"crypto/tls"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/test/kit/bubble"
)

// logged returns a Network that logs every failed attempt, and its log.
func logged(t *testing.T, config func() *tls.Config, url string) (*Network, *lines) {
	log := newLines()
	n := NewNetwork(NetworkOptions{
		Cluster: testCluster, Self: self, TLS: config, Machine: bubble.Machine(t), Logger: slog.New(log), repeat: time.Nanosecond,
	})
	t.Cleanup(n.Close)
	n.SetPeers(map[uint64][]string{other: {url}})
	return n, log
}

// The reason why a member is unreachable is logged repeatedly.
func TestOutageReasonsAreLogged(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		a, b := authority(t, "server", "client"), authority(t, "client")
		secure := start(t, memberOptions{url: "https://127.0.0.1:0", tls: serverTLS(t, tlsOptions(a, "server"))}).url
		blind := tlsOptions(b, "client") // the server trusts this client, but the client does not trust the server
		blind.CertFile, blind.KeyFile = a.File("client.crt"), a.File("client.key")
		late := func() *tls.Config {
			c := clientTLS(t, tlsOptions(a, "client"), false)()
			c.Time = func() time.Time { return time.Now().AddDate(1, 0, 0) }
			return c
		}
		for what, c := range map[string]struct {
			url    string
			config func() *tls.Config
			want   string
		}{
			"refused":         {url: closedPort(t), want: "prober detected unhealthy status: dial tcp 127.0.0.1:"},
			"silent":          {url: silent(t), want: "prober detected unhealthy status: error reading server preface: read tcp 127.0.0.1:"},
			"no such name":    {url: "http://member.invalid:2380", want: "prober detected unhealthy status: dial tcp: lookup member.invalid"},
			"other authority": {url: secure, config: clientTLS(t, blind, false), want: "certificate signed by unknown authority"},
			"expired":         {url: secure, config: late, want: "certificate has expired"},
			"other cluster":   {url: start(t, memberOptions{GuardOptions: GuardOptions{Cluster: 0xc2}}).url, want: "prober detected unhealthy status: the peer is of another cluster: request cluster ID mismatch"},
			"other member":    {url: start(t, memberOptions{GuardOptions: GuardOptions{Self: 0xbb}}).url, want: "the peer is another member: request member ID mismatch"},
		} {
			n, log := logged(t, c.config, c.url)
			for _, line := range log.await(t, 3, c.want) {
				if !strings.Contains(line, c.want) {
					t.Errorf("%s: unexpected log line %q", what, line)
				}
			}
			n.Close()
		}
	})
}

// A failing stream is logged even if the other streams to the same member work.
func TestFailingStreamIsLogged(t *testing.T) {
	t.Parallel()
	for stream, message := range map[string]*raftpb.Message{"control": heartbeat(1), "appends": appendOf(1, 1)} {
		bubble.Run(t, stream, func(t *testing.T) {
			m := start(t, memberOptions{busy: true})
			n, log := logged(t, nil, m.url)
			stop := make(chan struct{})
			defer close(stop)
			go func() {
				for {
					select {
					case <-time.After(10 * time.Millisecond):
						n.Send([]*raftpb.Message{message})
					case <-stop:
						return
					}
				}
			}()
			log.await(t, 3, "lost TCP streaming connection with remote peer: busy")
		})
	}
}

// Only the control link dials a member that is down. Once the member answers, the other two links connect and the recovery is logged.
func TestOnlyControlLinkProbes(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		l := bubble.Listen(t, "127.0.0.1:0")
		url := "http://" + l.Addr().String()
		var accepted atomic.Int64
		go func() { // accepts connections but never answers
			for {
				conn, err := l.Accept()
				if err != nil {
					return
				}
				defer conn.Close()
				accepted.Add(1)
			}
		}()
		n, log := logged(t, nil, url)
		log.await(t, 1, "prober detected unhealthy status")
		if got := accepted.Load(); got > 2 { // the second attempt may have begun
			t.Errorf("%d connections were made at the first attempt", got)
		}
		l.Close()
		m := start(t, memberOptions{url: url})
		reach(t, n, m, 1)
		log.await(t, 1, "peer became active")
		for _, l := range n.peer(other).links() {
			if l.active.Load() == 0 {
				t.Errorf("the member is back, and there is no stream for %s", l.name)
			}
		}
	})
}
