package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/relay"
	"github.com/keelson-io/keelson/test/kit/s3"
)

// cable relays connections from one address to another.
type cable struct {
	from, to string
	// cut holds back all bytes, and closes nothing: neither end learns of it.
	cut atomic.Bool
	// detour replaces to for new connections, if it is set.
	detour atomic.Pointer[string]
}

func newCable(t *testing.T, to string) *cable { return &cable{from: ports.Address(t), to: to} }

// listen relays new connections until the result is closed.
func (c *cable) listen(ctx context.Context) (io.Closer, error) {
	l, err := net.Listen("tcp", c.from)
	if err != nil {
		return nil, err
	}
	r := relay.Relay{
		Dial: func(ctx context.Context) (net.Conn, error) { return relay.To(*cmp.Or(c.detour.Load(), &c.to))(ctx) },
		Before: func(ctx context.Context, _ relay.Piece) {
			for c.cut.Load() && wait.Sleep(ctx, 100*time.Millisecond) {
			}
		},
	}
	go r.Serve(ctx, l)
	return l, nil
}

// pairMember is a server whose partner and whose kube-apiservers reach it through cables.
type pairMember struct {
	*launch.Server
	metrics       string
	clients, peer *cable
	partner       *pairMember
	// direct uses no cable, and repeats no request.
	direct *grpc.ClientConn
	// loseWitness takes the witness away from this member only.
	loseWitness func() (mend func())

	// listeners are closed with the process, so that its addresses refuse connections.
	listeners []io.Closer
}

type pair [2]*pairMember

// newPair returns two members that have no witness yet, and do not run.
func newPair(t *testing.T, h *harness) (p pair) {
	for i, name := range []string{"a", "b"} {
		s := launch.Prepare(t, launch.Options{
			Name: name, DataDir: filepath.Join(h.dir, name), Log: filepath.Join(h.dir, name+".log"),
			NoInitialCluster: true, Env: s3.Environ(), StopTimeout: waitTimeout,
		})
		p[i] = &pairMember{Server: s, clients: newCable(t, s.Endpoint), peer: newCable(t, ports.Address(t)), metrics: ports.Address(t)}
		s.PeerURL = "http://" + p[i].peer.from
	}
	for i, m := range p {
		m.partner = p[1-i]
		m.Flags = []string{
			"--listen-metrics-urls=http://" + m.metrics, "--advertise-client-urls=" + m.URL(),
			"--listen-peer-urls=http://" + m.peer.to, "--peers=" + launch.Peers(p[0].Server, p[1].Server),
		}
		var err error
		m.direct, err = grpc.NewClient(m.clients.to, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDisableRetry())
		assert.OK(t, err)
		t.Cleanup(func() { m.direct.Close() })
	}
	return p
}

// useDirectory gives the members one directory as their witness. A symbolic link stands for each member's mount of the share.
func (p pair) useDirectory(t *testing.T, h *harness) {
	share := filepath.Join(h.dir, "share")
	assert.OK(t, os.MkdirAll(filepath.Join(share, "witness"), 0o700))
	for _, m := range p {
		path := filepath.Join(h.dir, m.Name+".mount")
		mount := func() { assert.OK(t, os.Symlink(share, path)) }
		mount()
		m.Flags = append(m.Flags, "--witness="+filepath.Join(path, "witness"))
		m.loseWitness = func() func() {
			assert.OK(t, os.Remove(path))
			return mount
		}
	}
}

// useBucket gives the members a bucket of a real S3 server as their witness.
func (p pair) useBucket(t *testing.T, h *harness) {
	store, err := s3.Start(t.Context(), s3.Options{Binary: filepath.Join(h.binDir, "versitygw"), Dir: h.dir})
	assert.OK(t, err)
	t.Cleanup(func() { assert.OK(t, store.Kill()) })
	assert.OK(t, store.MakeBucket(t.Context(), "witness"))
	for _, m := range p {
		c := newCable(t, strings.TrimPrefix(store.URL(), "http://"))
		l, err := c.listen(t.Context())
		assert.OK(t, err)
		t.Cleanup(func() { l.Close() })
		m.Flags = append(m.Flags, "--witness=s3://witness/shop", "--backup-s3-endpoint=http://"+c.from, "--backup-s3-region="+s3.Region)
		m.loseWitness = func() func() { return cutCables(c) }
	}
}

func cutCables(cables ...*cable) (mend func()) {
	for _, c := range cables {
		c.cut.Store(true)
	}
	return func() {
		for _, c := range cables {
			c.cut.Store(false)
		}
	}
}

func (m *pairMember) URL() string { return "http://" + m.clients.from }

// Start does not wait until the member serves.
func (m *pairMember) Start(ctx context.Context) error {
	for _, c := range []*cable{m.clients, m.peer} {
		l, err := c.listen(ctx)
		if err != nil {
			return err
		}
		m.listeners = append(m.listeners, l)
	}
	return m.Launch()
}

func (m *pairMember) Kill() error {
	for _, l := range m.listeners {
		l.Close()
	}
	m.listeners = nil
	return m.Server.Kill()
}

func (m *pairMember) Stop() error {
	defer m.Kill()
	return m.Server.Stop()
}

func (m *pairMember) put(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	_, err := pb.NewKVClient(m.direct).Put(ctx, &pb.PutRequest{Key: []byte("plain")})
	if err != nil {
		m.direct.ResetConnectBackoff() // or the next drill could begin without a connection
	}
	return err
}

func (m *pairMember) awaitsPartner(ctx context.Context) bool {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+m.metrics+"/metrics", nil)
	if err != nil {
		return false
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	page, _ := io.ReadAll(response.Body) // the caller asks again
	return strings.Contains(string(page), fmt.Sprintf("keelson_condition{name=%q} 1", condition.AwaitsPartner))
}

// pairStatus is a part of the output of keelson status.
type pairStatus struct {
	Members    []struct{ Name, Role, Error string }
	Conditions []struct {
		Name     condition.Name
		Severity condition.Severity
	}
}

// roles returns the names of the members by their role. It returns nil if the status has a warning about the pair.
func (s pairStatus) roles() map[string]string {
	for _, c := range s.Conditions {
		if c.Severity != condition.Advice && c.Name != condition.SlowDisk && c.Name != condition.DiskLow {
			return nil
		}
	}
	roles := map[string]string{}
	for _, m := range s.Members {
		if m.Error == "" {
			roles[m.Role] = m.Name
		}
	}
	return roles
}

// awaitWhole waits until keelson status says that either member may fail. It returns the leader.
func (p pair) awaitWhole(t *testing.T) (leader *pairMember) {
	t.Helper()
	awaitMembers(t, "a whole pair", func(ctx context.Context) error {
		// The exit code is 1 for a slow disk too.
		out, _ := exec.CommandContext(ctx, p[0].Binary, "status", "-w", "json", "--endpoints="+p[0].URL()+","+p[1].URL()).Output()
		var status pairStatus
		err := json.Unmarshal(out, &status)
		roles := status.roles()
		for _, m := range p {
			if roles["leader"] == m.Name && roles["voter"] == m.partner.Name {
				leader = m
				return nil
			}
		}
		wait.Sleep(ctx, 300*time.Millisecond)
		return errors.Join(err, p[0].Err(), p[1].Err(), errors.New(string(out)))
	})
	return leader
}
