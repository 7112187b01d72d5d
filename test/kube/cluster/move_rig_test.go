package cluster

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/testcert"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// backend is the servers of one store. They have a CA of their own, and demand client certificates.
type backend struct {
	name    string
	servers []*launch.Server
	certs   *testcert.Dir
	client  *clientv3.Client // set by start
}

func newBackend(t *testing.T, name string, servers []*launch.Server) *backend {
	b := &backend{name: name, servers: servers, certs: testcert.NewDir(t, t.TempDir())}
	b.certs.Issue("server", "127.0.0.1")
	b.certs.Issue("client")
	for _, s := range servers {
		s.Secure = true
		s.StartTimeout = waitTimeout
	}
	b.addFlags(b.tlsFlags("--")...)
	return b
}

// newMembers prepares a cluster of three.
func newMembers(t *testing.T, binary string) *backend {
	// A busy machine must not cause an election, which fails requests.
	b := newBackend(t, binary, launch.PrepareCluster(t, 3, launch.Options{Binary: binary, Flags: []string{"--election-timeout=5000"}}))
	b.addFlags(b.tlsFlags("--peer-")...)
	for _, s := range b.servers {
		s.PeerURL = strings.Replace(s.PeerURL, "http:", "https:", 1)
	}
	for _, s := range b.servers {
		s.InitialCluster = launch.Peers(b.servers...)
	}
	return b
}

// newPostgresServers prepares two servers that share a datastore.
func newPostgresServers(t *testing.T) *backend {
	place, err := storage.Postgres(t.Context())
	assert.OK(t, err)
	return newBackend(t, "postgres", []*launch.Server{
		launch.Prepare(t, launch.Options{Name: "a", Flags: place.Flags()}),
		launch.Prepare(t, launch.Options{Name: "b", Flags: place.Flags()}),
	})
}

func (b *backend) addFlags(flags ...string) {
	for _, s := range b.servers {
		s.Flags = append(s.Flags, flags...)
	}
}

// tlsFlags returns a server's flags for its clients or, with the prefix --peer-, for its peers.
func (b *backend) tlsFlags(prefix string) []string {
	return []string{
		prefix + "client-cert-auth", prefix + "trusted-ca-file=" + b.certs.File("ca.crt"),
		prefix + "cert-file=" + b.certs.File("server.crt"), prefix + "key-file=" + b.certs.File("server.key"),
	}
}

// clientFlags returns the TLS flags of a command or, with the prefix --standby-, of a standby.
func (b *backend) clientFlags(prefix string) []string {
	o := b.access()
	return []string{prefix + "cacert=" + o.StorageCA, prefix + "cert=" + o.StorageCert, prefix + "key=" + o.StorageKey}
}

// access returns a client's TLS files.
func (b *backend) access() Options {
	return Options{StorageCA: b.certs.File("ca.crt"), StorageCert: b.certs.File("client.crt"), StorageKey: b.certs.File("client.key")}
}

func (b *backend) storage() (all []server) {
	for _, s := range b.servers {
		all = append(all, s)
	}
	return all
}

func (b *backend) urls() string {
	var urls []string
	for _, s := range b.servers {
		urls = append(urls, s.URL())
	}
	return strings.Join(urls, ",")
}

// follow makes the servers a standby, from their next start on.
func (b *backend) follow(source *backend) {
	b.addFlags(append(source.clientFlags("--standby-"), "--standby-of="+source.urls())...)
}

func (b *backend) start(t *testing.T) {
	assert.OK(t, launch.StartAll(t.Context(), b.servers...))
	b.client = b.dial(t, b.servers[0].URL())
}

func (b *backend) dial(t *testing.T, url string) *clientv3.Client {
	o := b.access()
	tls, err := transport.TLSInfo{TrustedCAFile: o.StorageCA, CertFile: o.StorageCert, KeyFile: o.StorageKey}.ClientConfig()
	assert.OK(t, err)
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{url}, TLS: tls, Logger: zap.NewNop()})
	assert.OK(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

func (b *backend) awaitCopy(t *testing.T, revision int64) {
	awaitMembers(t, "a whole copy", func(ctx context.Context) error {
		state, err := standbypb.NewStandbyClient(b.client.ActiveConnection()).State(ctx, &standbypb.StateRequest{})
		if err == nil && (state.Phase != standbypb.Phase_PHASE_FOLLOWING || state.Revision < revision) {
			err = fmt.Errorf("the state is %v", state)
		}
		return err
	})
}

// cutover runs keelson cutover, and returns its output.
func (b *backend) cutover(t *testing.T, flags ...string) (string, error) {
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	args := slices.Concat([]string{"cutover", "--endpoints=" + b.urls()}, b.clientFlags("--"), flags)
	out, err := exec.CommandContext(ctx, launch.Binary(t, "keelson"), args...).CombinedOutput()
	return string(out), err
}

func (b *backend) get(t *testing.T, prefix string) *clientv3.GetResponse {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	resp, err := b.client.Get(ctx, prefix, clientv3.WithPrefix())
	assert.OK(t, err)
	return resp
}

func (b *backend) revision(t *testing.T) int64 { return b.get(t, "none").Header.Revision }

func (b *backend) compact(t *testing.T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	_, err := b.client.Compact(ctx, b.revision(t))
	assert.OK(t, err)
}

func (b *backend) ballast(t *testing.T) []*mvccpb.KeyValue { return b.get(t, ballastPrefix).Kvs }

// expiredUpTo returns a check that no Event is left that was last written up to a revision.
func (b *backend) expiredUpTo(revision int64) func(context.Context) error {
	return func(ctx context.Context) error {
		resp, err := b.client.Get(ctx, "/registry/events/", clientv3.WithPrefix(), clientv3.WithKeysOnly(), clientv3.WithMaxModRev(revision))
		if err != nil {
			return err
		}
		return wantCount(len(resp.Kvs), 0)
	}
}
