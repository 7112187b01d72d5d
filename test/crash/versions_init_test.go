//go:build released

package crash

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// These tests have machines that "keelson init" and "keelson join" have set up, each in the directory of its server.

// setUp runs init or join with a binary, and starts the machine's server with the same one.
func setUp(t *testing.T, binary, name string, args ...string) *server {
	t.Helper()
	port, err := ports.Pair()
	assert.OK(t, err)
	dir := t.TempDir()
	s := &server{launch.Prepare(t, launch.Options{
		Binary: binary, Syntax: launch.Verbatim, Name: name, Dir: dir, Endpoint: ports.At(port), StopTimeout: waitTimeout,
		Flags: []string{"--config-file=" + filepath.Join(dir, "keelson.yaml")},
	})}
	s.here(t, append(args, "--name="+name, "--address="+s.Endpoint)...)
	assert.OK(t, s.Launch())
	return s
}

// here repeats a command of the server's binary on its machine, until the command succeeds.
func (s *server) here(t *testing.T, args ...string) (stdout string) {
	t.Helper()
	return insist(t, s.Binary, append(args, "--dir="+s.Dir)...)
}

func insist(t *testing.T, binary string, args ...string) (stdout string) {
	t.Helper()
	await.Success(t, "keelson "+args[0], func(context.Context) error {
		var stderr strings.Builder
		cmd := exec.CommandContext(t.Context(), binary, args...)
		cmd.Stderr = &stderr
		out, err := cmd.Output()
		if stdout = string(out); err != nil {
			return fmt.Errorf("%w: %s%s", err, out, &stderr)
		}
		return nil
	})
	return stdout
}

func (s *server) invite(t *testing.T) string { return strings.Fields(s.here(t, "member", "invite"))[2] }

// holder is a client with a certificate of "keelson cert issue". It remembers its keys.
type holder struct {
	t    *testing.T
	dir  string
	keys expected
}

func newHolder(t *testing.T, issuer *server, name string) *holder {
	h := &holder{t, t.TempDir(), expected{}}
	issuer.here(t, "cert", "issue", name, "--out="+h.dir)
	return h
}

// on repeats a function with a connection to the server, until it succeeds.
func (h *holder) on(s *server, what string, do func(context.Context, *clientv3.Client) error) {
	h.t.Helper()
	pair, err := tls.LoadX509KeyPair(h.dir+"/client.crt", h.dir+"/client.key")
	assert.OK(h.t, err)
	ca, err := os.ReadFile(h.dir + "/ca.crt")
	assert.OK(h.t, err)
	config := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(ca)
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{"https://" + s.Endpoint}, TLS: config, Logger: zap.NewNop()})
	assert.OK(h.t, err)
	defer client.Close()
	s.eventually(h.t, what, func(ctx context.Context) error { return do(ctx, client) })
}

// add writes a key through the first server, and returns its revision. All the servers must then have all keys.
func (h *holder) add(key string, servers ...*server) (revision int64) {
	h.t.Helper()
	h.keys[key] = "the value of " + key
	h.on(servers[0], "the write of "+key, func(ctx context.Context, c *clientv3.Client) error {
		resp, err := c.Put(ctx, key, h.keys[key])
		if err == nil {
			revision = resp.Header.Revision
		}
		return err
	})
	for _, s := range servers {
		h.on(s, "the keys", func(ctx context.Context, c *clientv3.Client) error { return h.keys.compare(ctx, c) })
	}
	return revision
}

// awaitWell waits until the status of the server's own version is healthy, and lists the given number of voters.
func (h *holder) awaitWell(s *server, voters int) {
	h.t.Helper()
	h.on(s, "the voters", func(ctx context.Context, c *clientv3.Client) error {
		list, err := c.MemberList(ctx)
		if err == nil && (len(list.Members) != voters || slices.ContainsFunc(list.Members, (*pb.Member).GetIsLearner)) {
			err = fmt.Errorf("the members are %v", list.Members)
		}
		return err
	})
	insist(h.t, s.Binary, "status", "--endpoints=https://"+s.Endpoint, "--cacert="+h.dir+"/ca.crt", "--cert="+h.dir+"/client.crt", "--key="+h.dir+"/client.key")
}

// TestVersionsInit upgrades three machines of the released init and join one by one. A machine of this version replaces one of them
// meanwhile.
func TestVersionsInit(t *testing.T) {
	t.Parallel()
	newer := launch.Binary(t, *serverName)
	a := setUp(t, *released, "a", "init", "--backup-to="+t.TempDir())
	b := setUp(t, *released, "b", "join", a.invite(t))
	c := setUp(t, *released, "c", "join", a.invite(t))
	h := newHolder(t, a, "old")
	h.awaitWell(a, 3)
	h.add("/before", a, b, c)
	upgrade := func(s *server) {
		assert.OK(t, s.terminate())
		s.Binary = newer
		assert.OK(t, s.Launch())
	}

	// The data of the released version are protected before this version has ever run on them.
	assert.OK(t, a.terminate())
	plain := launch.Prepare(t, launch.Options{Binary: newer, Name: a.Name, DataDir: a.DataDir})
	if err := plain.Start(t.Context()); err == nil || !strings.Contains(plain.Output(), "without client certificates") {
		t.Fatalf("a start without the settings: got the error %v", err)
	}
	a.Binary = newer
	assert.OK(t, a.Launch())
	h.add("/one is new", a, b, c)

	upgrade(b)
	h.add("/two are new", c, a, b)
	h.awaitWell(b, 3)

	token := c.invite(t)
	assert.OK(t, b.Kill())
	b = setUp(t, newer, "b", "join", token)
	h.add("/one is replaced", b, a, c)
	h.awaitWell(c, 3)

	upgrade(c)
	h.add("/all are new", c, a, b)
	h.awaitWell(c, 3)

	fresh := newHolder(t, a, "new")
	fresh.keys = h.keys
	fresh.add("/a new client", a, b, c)
	fresh.awaitWell(a, 3)
}

// TestVersionsInitRestore lets machines of both versions lose all data. They keep their keys, and restore the backup together.
func TestVersionsInitRestore(t *testing.T) {
	t.Parallel()
	bothWays(t, func(t *testing.T, a, b string) {
		place := t.TempDir()
		first := setUp(t, a, "a", "init", "--backup-to="+place)
		members := []*server{first, setUp(t, b, "b", "join", first.invite(t)), setUp(t, b, "c", "join", first.invite(t))}
		h := newHolder(t, first, "client")
		h.awaitWell(first, 3)
		first.awaitBackup(t, place, h.add("/backed up", members...))
		loseDisks(t, members...)
		launchAll(t, members...)
		wantRaised(t, h.add("/restored", members...))
		h.awaitWell(members[1], 3)
	})
}
