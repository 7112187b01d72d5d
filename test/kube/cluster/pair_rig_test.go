package cluster

import (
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

	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/child"
	"github.com/keelson-io/keelson/test/kube/process"
	"github.com/keelson-io/keelson/test/ports"
	"github.com/keelson-io/keelson/test/s3"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// cable relays connections from one address to another.
type cable struct {
	from, to string
	// cut holds back all bytes, and closes nothing: neither end learns of it.
	cut atomic.Bool
}

func newCable(t *testing.T, to string) *cable { return &cable{from: ports.Address(t), to: to} }

// listen relays new connections until the result is closed.
func (c *cable) listen(ctx context.Context) (io.Closer, error) {
	l, err := net.Listen("tcp", c.from)
	if err != nil {
		return nil, err
	}
	go func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", c.to)
			if err != nil {
				client.Close()
				continue
			}
			go c.pass(ctx, client, server)
			go c.pass(ctx, server, client)
		}
	}()
	return l, nil
}

func (c *cable) pass(ctx context.Context, to, from net.Conn) {
	defer to.Close()
	buffer := make([]byte, 16<<10)
	for {
		n, readErr := from.Read(buffer)
		for c.cut.Load() {
			if !wait.Sleep(ctx, 100*time.Millisecond) {
				return
			}
		}
		if _, err := to.Write(buffer[:n]); err != nil || readErr != nil {
			return
		}
	}
}

// pairMember is a server whose partner and whose kube-apiservers reach it through cables.
type pairMember struct {
	name, program, log string
	metrics            string
	flags              []string
	clients, peer      *cable
	partner            *pairMember
	// direct uses no cable, and repeats no request.
	direct *grpc.ClientConn
	// loseWitness takes the witness away from this member only.
	loseWitness func() (mend func())

	process *child.Process
	// listeners are closed with the process, so that its addresses refuse connections.
	listeners []io.Closer
}

type pair [2]*pairMember

// newPair returns two members that have no witness yet, and do not run.
func newPair(t *testing.T, h *harness) (p pair) {
	for i, name := range []string{"a", "b"} {
		p[i] = &pairMember{
			name: name, program: filepath.Join(h.binDir, "keelson"), log: filepath.Join(h.dir, name+".log"),
			clients: newCable(t, ports.Address(t)), peer: newCable(t, ports.Address(t)), metrics: ports.Address(t),
		}
	}
	for i, m := range p {
		m.partner = p[1-i]
		m.flags = []string{
			"--name=" + m.name, "--data-dir=" + filepath.Join(h.dir, m.name), "--listen-metrics-urls=http://" + m.metrics,
			"--listen-client-urls=http://" + m.clients.to, "--advertise-client-urls=" + m.Endpoint(),
			"--listen-peer-urls=http://" + m.peer.to, fmt.Sprintf("--peers=a=http://%s,b=http://%s", p[0].peer.from, p[1].peer.from),
		}
		var err error
		m.direct, err = grpc.NewClient(m.clients.to, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDisableRetry())
		must(t, err)
		t.Cleanup(func() { m.direct.Close() })
	}
	return p
}

// useDirectory gives the members one directory as their witness. A symbolic link stands for each member's mount of the share.
func (p pair) useDirectory(t *testing.T, h *harness) {
	share := filepath.Join(h.dir, "share")
	must(t, os.MkdirAll(filepath.Join(share, "witness"), 0o700))
	for _, m := range p {
		path := filepath.Join(h.dir, m.name+".mount")
		mount := func() { must(t, os.Symlink(share, path)) }
		mount()
		m.flags = append(m.flags, "--witness="+filepath.Join(path, "witness"))
		m.loseWitness = func() func() {
			must(t, os.Remove(path))
			return mount
		}
	}
}

// useBucket gives the members a bucket of a real S3 server as their witness.
func (p pair) useBucket(t *testing.T, h *harness) {
	store, err := s3.Start(t.Context(), s3.Options{Binary: filepath.Join(h.binDir, "versitygw"), Dir: h.dir})
	must(t, err)
	t.Cleanup(func() { must(t, store.Kill()) })
	must(t, store.MakeBucket(t.Context(), "witness"))
	for _, m := range p {
		c := newCable(t, strings.TrimPrefix(store.URL(), "http://"))
		l, err := c.listen(t.Context())
		must(t, err)
		t.Cleanup(func() { l.Close() })
		m.flags = append(m.flags, "--witness=s3://witness/shop", "--backup-s3-endpoint=http://"+c.from, "--backup-s3-region="+s3.Region)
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

func (m *pairMember) Endpoint() string      { return "http://" + m.clients.from }
func (m *pairMember) Tail(lines int) string { return process.Tail(m.log, lines) }

// Restart does not wait until the member serves.
func (m *pairMember) Restart(ctx context.Context) (err error) {
	for _, c := range []*cable{m.clients, m.peer} {
		l, err := c.listen(ctx)
		if err != nil {
			return err
		}
		m.listeners = append(m.listeners, l)
	}
	cmd := exec.Command(m.program, m.flags...)
	cmd.Env = append(os.Environ(), s3.Environ()...)
	m.process, err = child.Start(cmd, child.Options{Log: m.log, OwnGroup: true})
	return err
}

func (m *pairMember) Kill() {
	for _, l := range m.listeners {
		l.Close()
	}
	m.listeners = nil
	m.process.Kill()
}

func (m *pairMember) Stop() error {
	defer m.Kill()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	return m.process.Stop(ctx)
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
		out, _ := exec.CommandContext(ctx, p[0].program, "status", "-w", "json", "--endpoints="+p[0].Endpoint()+","+p[1].Endpoint()).Output()
		var status pairStatus
		err := json.Unmarshal(out, &status)
		roles := status.roles()
		for _, m := range p {
			if roles["leader"] == m.name && roles["voter"] == m.partner.name {
				leader = m
				return nil
			}
		}
		wait.Sleep(ctx, 300*time.Millisecond)
		return errors.Join(err, p[0].process.Err(), p[1].process.Err(), errors.New(string(out)))
	})
	return leader
}
