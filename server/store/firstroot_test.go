package store_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

const (
	inForce       = "root has the password in"
	otherPassword = "is not root's password"
)

func rootFlag(t *testing.T, password string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "password")
	assert.OK(t, os.WriteFile(path, []byte(password+"\r\n"), 0o600))
	return "--initial-root-password-file=" + path
}

func beginMember(t *testing.T, m nt.Members, i int, flags ...string) *nt.Starting {
	t.Helper()
	flags = append(flags, "--heartbeat-interval=30", "--election-timeout=300")
	return nt.Begin(t, nt.Must[config.Options](t)(m.Options(i, config.ClusterStateNew, flags...)))
}

func awaitLog(t *testing.T, s *nt.Starting, text string) {
	t.Helper()
	await.Success(t, "the log line "+text, func(context.Context) error { return s.Log.Has(text) })
}

// earlyRead sends a read without a login as soon as the server accepts it. The function that it returns wants that read refused.
func earlyRead(t *testing.T, url string) (check func()) {
	kv, answer := pb.NewKVClient(nt.PlainConn(t, strings.TrimPrefix(url, "http://"))), make(chan error, 1)
	ctx := await.Context(t)
	go func() {
		_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true}, grpc.WaitForReady(true))
		answer <- err
	}()
	return func() {
		t.Helper()
		if err := <-answer; !errors.Is(err, rpctypes.ErrGRPCUserEmpty) {
			t.Errorf("a read without a login: got %v, want %v", err, rpctypes.ErrGRPCUserEmpty)
		}
	}
}

func TestFirstRootNeverChangesAPassword(t *testing.T) {
	t.Parallel()
	m, ctx := nt.NewMembers(t, 1), await.Context(t)
	s := beginMember(t, m, 0, rootFlag(t, "root"))
	assert.OK(t, s.Opened(t))
	earlyRead(t, m.Clients[0])()
	awaitLog(t, s, inForce)
	root := nt.ClientAs(t, "root", m.Clients[0])
	_, err := root.UserChangePassword(ctx, "root", "other")
	assert.OK(t, err)
	assert.OK(t, s.Stop())

	s = beginMember(t, m, 0, rootFlag(t, "hush-hush"), "--log-level=debug")
	s.Ready(t)
	awaitLog(t, s, otherPassword)
	auth := pb.NewAuthClient(nt.PlainConn(t, s.Ready(t).Address()))
	login := nt.Must[*pb.AuthenticateResponse](t)(auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "other"}))
	_, err = auth.AuthDisable(nt.WithToken(ctx, login.Token), &pb.AuthDisableRequest{})
	assert.OK(t, err)
	assert.OK(t, s.Stop())
	assert.Equal(t, strings.Contains(s.Log.String(), "hush"), false)

	// Nobody may know root's password, so authentication could lock everybody out. The server serves nobody instead.
	metrics := nt.FreeURL(t)
	s = beginMember(t, m, 0, rootFlag(t, "wrong"), "--listen-metrics-urls="+metrics)
	awaitLog(t, s, "root exists with another password")
	for path, want := range map[string]int{"/livez": http.StatusOK, "/readyz": http.StatusServiceUnavailable, "/health": http.StatusServiceUnavailable} {
		resp := nt.Must[*http.Response](t)(http.Get(metrics + path))
		body, err := io.ReadAll(resp.Body)
		assert.OK(t, errors.Join(err, resp.Body.Close()))
		if resp.StatusCode != want || path == "/readyz" && !strings.Contains(string(body), "--initial-root-password-file") {
			t.Errorf("%s: got %d and %q, want %d", path, resp.StatusCode, body, want)
		}
	}
	assert.Equal(t, s.Log.Has("ready to serve client requests") == nil, false)
	assert.OK(t, s.Stop())

	s = beginMember(t, m, 0, rootFlag(t, "other"))
	assert.Equal(t, s.Ready(t).Data.Index().AuthEnabled(), true)
}

// No file can have the password of such a root, and "user passwd" does not give it one.
func TestFirstRootNamesAWayOnIfRootHasNoPassword(t *testing.T) {
	t.Parallel()
	m, flag, ctx := nt.NewMembers(t, 1), rootFlag(t, "root"), await.Context(t)
	s := beginMember(t, m, 0)
	_, err := nt.ClientAs(t, "", s.Ready(t).Address()).UserAddWithOptions(ctx, "root", "", &clientv3.UserAddOptions{NoPassword: true})
	assert.OK(t, errors.Join(err, s.Stop()))

	s = beginMember(t, m, 0, flag)
	awaitLog(t, s, "the user root exists")
	assert.OK(t, errors.Join(s.Log.Has("etcdctl user delete root"), s.Stop()))
	assert.Equal(t, strings.Contains(s.Log.String(), "into the file"), false)

	s = beginMember(t, m, 0)
	_, err = nt.ClientAs(t, "", s.Ready(t).Address()).UserDelete(ctx, "root")
	assert.OK(t, errors.Join(err, s.Stop()))
	awaitLog(t, beginMember(t, m, 0, flag), inForce)
}

func TestFirstRootOnAStoreWithARole(t *testing.T) {
	t.Parallel()
	m := nt.NewMembers(t, 1)
	s := beginMember(t, m, 0)
	_, err := nt.ClientAs(t, "", s.Ready(t).Address()).RoleAdd(await.Context(t), "app")
	assert.OK(t, errors.Join(err, s.Stop()))

	s = beginMember(t, m, 0, rootFlag(t, "root"))
	assert.OK(t, s.Opened(t))
	earlyRead(t, m.Clients[0])()
	_, err = nt.ClientAs(t, "root", m.Clients[0]).RoleGet(await.Context(t), "app")
	assert.OK(t, err)
}

func TestFirstRootInANewCluster(t *testing.T) {
	t.Parallel()
	m, flag := nt.NewMembers(t, 3), rootFlag(t, "root")
	var all []*nt.Starting
	var checks []func()
	for i := range 3 {
		all, checks = append(all, beginMember(t, m, i, flag)), append(checks, earlyRead(t, m.Clients[i]))
	}
	for i, s := range all {
		assert.Equal(t, s.Ready(t).Data.Index().AuthEnabled(), true)
		checks[i]()
		awaitLog(t, s, inForce)
	}
}

func TestFirstRootInARollingRestart(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	m := nt.NewMembers(t, 3)
	nodes, stops := m.Start(t)
	await.Success(t, "the first put", func(ctx context.Context) error {
		_, err := nt.ClientAs(t, "", m.Clients[0]).Put(ctx, "k", "v")
		return err
	})
	i := slices.IndexFunc(nodes, func(n *nt.Node) bool { return !n.Group.InCharge() })
	stops[i]()
	s := nt.Begin(t, nt.Must[config.Options](t)(m.Options(i, config.ClusterStateNew, rootFlag(t, "root"))))
	assert.OK(t, s.Opened(t))
	earlyRead(t, m.Clients[i])()
	for _, n := range nodes {
		if n != nodes[i] {
			await.Until(t, "the other members to enable authentication", func() bool { return n.Data.Index().AuthEnabled() })
		}
	}
	assert.Equal(t, etcdtest.Get(t, nt.ClientAs(t, "root", m.Clients[i]), "k"), "v")
}

// The servers have different passwords, so that the test sees that exactly one of them wins.
func TestFirstRootOnPostgres(t *testing.T) {
	t.Parallel()
	url := pg.Run(t, pg.Options{}).URL("postgres")
	var all []*nt.Starting
	for _, password := range []string{"a", "b", "c"} {
		all = append(all, nt.Begin(t, nt.EqualOptions(t, url, rootFlag(t, password), "--bcrypt-cost=4")))
	}
	winners := 0
	for _, s := range all {
		assert.Equal(t, s.Ready(t).Data.Index().AuthEnabled(), true)
		await.Until(t, "the log to report on root's password", func() bool { return s.Log.Has(inForce) == nil || s.Log.Has(otherPassword) == nil })
		if s.Log.Has(inForce) == nil {
			winners++
		}
	}
	assert.Equal(t, winners, 1)
}

func TestFirstRootWithPeers(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	m, flag := nt.NewMembers(t, 3), rootFlag(t, "root")
	cert, key := kinetest.Certificate(t)
	var peers []string
	for i, name := range m.Names {
		peers = append(peers, name+"="+strings.Replace(m.Peers[i], "http", "https", 1))
	}
	begin := func(i int) *nt.Starting {
		opts, _, err := config.Load(config.Input{Args: []string{
			"--name=" + m.Names[i], "--data-dir=" + t.TempDir(), "--listen-client-urls=" + m.Clients[i], "--peers=" + strings.Join(peers, ","),
			"--peer-cert-file=" + cert, "--peer-key-file=" + key, "--peer-trusted-ca-file=" + cert, "--bcrypt-cost=4", flag,
		}})
		assert.OK(t, err)
		return nt.Begin(t, opts)
	}
	all := []*nt.Starting{begin(0), begin(1), begin(2)}
	var checks []func()
	for i, s := range all {
		assert.OK(t, s.Opened(t))
		checks = append(checks, earlyRead(t, m.Clients[i]))
	}
	for i, s := range all {
		assert.Equal(t, s.Ready(t).Data.Index().AuthEnabled(), true)
		checks[i]()
		awaitLog(t, s, inForce)
	}
	// A member that has lost its disk joins anew, and must not serve its empty index meanwhile.
	assert.OK(t, all[2].Stop())
	s := begin(2)
	assert.OK(t, s.Opened(t))
	earlyRead(t, m.Clients[2])()
	awaitLog(t, s, inForce)
	assert.Equal(t, strings.Contains(s.Log.String(), otherPassword), false)
}
