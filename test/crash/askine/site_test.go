package askine

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

const (
	keelson, kine = "keelson", "kine"
	prefix        = "/registry/things/"
)

// ledger has what clients were told.
type ledger struct {
	values   map[string]string
	revision int64
	// writes counts the attempts, and selects the next one.
	writes int
	// doubtful has the values after a write without a response, or is nil.
	doubtful map[string]string
}

func (l ledger) clone() ledger {
	l.values = maps.Clone(l.values)
	return l
}

// write creates, changes or deletes a key, with the transactions that kine accepts.
func (l *ledger) write(ctx context.Context, c *clientv3.Client) error {
	const keys, stride, deleteEvery, padding = 53, 7, 5, 1500
	l.writes++
	key := fmt.Sprint(prefix, l.writes*stride%keys)
	old, err := c.Get(ctx, key)
	if err != nil {
		return err
	}
	next := map[string]string{}
	maps.Copy(next, l.values)
	next[key] = fmt.Sprint(l.writes, strings.Repeat(".", padding))
	change := clientv3.OpPut(key, next[key])
	var revision int64
	var otherwise []clientv3.Op
	if len(old.Kvs) > 0 {
		revision, otherwise = old.Kvs[0].ModRevision, []clientv3.Op{clientv3.OpGet(key)}
		if l.writes%deleteEvery == 0 {
			change = clientv3.OpDelete(key)
			delete(next, key)
		}
	}
	l.doubtful = next
	r, err := c.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).Then(change).Else(otherwise...).Commit()
	switch {
	case err != nil:
		return err
	case !r.Succeeded || r.Header.Revision <= l.revision:
		return fmt.Errorf("%w: succeeded is %v at revision %d, after revision %d", errWrongResponse, r.Succeeded, r.Header.Revision, l.revision)
	}
	l.values, l.revision, l.doubtful = next, r.Header.Revision, nil
	return nil
}

var errWrongResponse = errors.New("the response to a write is wrong")

// compare returns an error unless the server has exactly the ledger's values. It settles a doubtful write.
func (l *ledger) compare(ctx context.Context, c *clientv3.Client) error {
	r, err := c.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	got := map[string]string{}
	for _, kv := range r.Kvs {
		got[string(kv.Key)] = string(kv.Value)
	}
	if l.doubtful != nil && maps.Equal(got, l.doubtful) {
		l.values = got
	}
	l.doubtful = nil
	if !maps.Equal(got, l.values) || r.Header.Revision < l.revision {
		return fmt.Errorf("the server has the writes %v at revision %d, want %v at revision %d or later", numbers(got), r.Header.Revision, numbers(l.values), l.revision)
	}
	return nil
}

func numbers(values map[string]string) (all []string) {
	for _, v := range values {
		all = append(all, strings.TrimRight(v, "."))
	}
	slices.Sort(all)
	return all
}

// site is a directory with kine's file, and the data that a server must have there.
type site struct {
	t   *testing.T
	dir string
	ledger
}

func newSite(t *testing.T) *site { return &site{t: t, dir: t.TempDir()} }

func (s *site) file() string     { return filepath.Join(s.dir, "state.db") }
func (s *site) store() string    { return s.file() + ".keelson" }
func (s *site) endpoint() string { return "--endpoint=sqlite://" + s.file() + kineParameters }

func (s *site) database() kinetest.Database { return kinetest.Database{File: s.file()} }

// kineParameters are kine's defaults, but kine too must sync each write that it acknowledges.
const kineParameters = "?_journal=WAL&_busy_timeout=30000&_txlock=immediate&_synchronous=FULL"

// copyTo returns a copy of a site on which no server runs. The files keep their times.
func (s *site) copyTo(t *testing.T, dir string) *site {
	to := &site{t, dir, s.clone()}
	to.run("cp", "-a", s.dir+"/.", dir)
	return to
}

func (s *site) run(program string, args ...string) {
	s.t.Helper()
	if out, err := exec.CommandContext(await.Context(s.t), program, args...).CombinedOutput(); err != nil {
		s.t.Fatalf("%s %v: %v: %s", program, args, err, out)
	}
}

// backUp copies the file as a host's tools do, and returns the copy's path.
func (s *site) backUp() string {
	path := filepath.Join(s.t.TempDir(), "backup.db")
	s.database().Query(s.t, "VACUUM INTO '"+path+"'")
	return path
}

func (s *site) removeFile() {
	for _, ending := range []string{"", "-wal", "-shm"} {
		assert.OK(s.t, os.RemoveAll(s.file()+ending))
	}
}

func (s *site) putBack(backup string) {
	s.removeFile()
	s.run("cp", backup, s.file())
}

// setAside returns the stores that Keelson has set aside, oldest first.
func (s *site) setAside() []string {
	stores, err := filepath.Glob(s.store() + "-*")
	assert.OK(s.t, err)
	return stores
}

// server is kine, or some version of Keelson in its place.
type server struct {
	*launch.Server
	site   *site
	client *clientv3.Client
}

// prepare returns a server that does not run yet.
func (s *site) prepare(binary string, env ...string) *server {
	link := filepath.Join(s.t.TempDir(), "kine") // Keelson runs as kine under this name
	assert.OK(s.t, os.Symlink(launch.Binary(s.t, binary), link))
	o := launch.Options{Binary: link, Syntax: launch.Kine, Flags: []string{s.endpoint()}, Env: env, StopTimeout: await.Limit}
	return s.prepareWith(o)
}

func (s *site) prepareWith(o launch.Options) *server {
	o.Endpoint, o.PeerURL = borrowAddress(s.t), "http://"+borrowAddress(s.t)
	return &server{Server: launch.Prepare(s.t, o), site: s}
}

// spareAddresses has the addresses of tests that have ended. A long run would otherwise reserve all the machine's ports.
var spareAddresses = make(chan string, 1000)

func borrowAddress(t *testing.T) (address string) {
	select {
	case address = <-spareAddresses:
	default:
		address = ports.Address(t)
	}
	t.Cleanup(func() { spareAddresses <- address })
	return address
}

// tryStart returns false if the server refuses to start.
func (v *server) tryStart() bool {
	t := v.site.t
	t.Helper()
	err := v.Start(t.Context())
	if errors.Is(err, child.ErrExited) {
		return false
	}
	assert.OK(t, err)
	v.connect()
	return true
}

func (v *server) connect() {
	v.client = etcdtest.Client(v.site.t, clientv3.Config{Endpoints: []string{v.Endpoint}})
}

// start starts a server, whatever data it has.
func (s *site) start(binary string, env ...string) *server {
	s.t.Helper()
	v := s.prepare(binary, env...)
	if !v.tryStart() {
		s.t.Fatalf("%s refuses to start:\n%s", binary, v.Tail())
	}
	return v
}

// serve starts a server, which must have the site's data.
func (s *site) serve(binary string, env ...string) *server {
	s.t.Helper()
	return s.start(binary, env...).check()
}

func (v *server) check() *server {
	v.site.t.Helper()
	assert.OK(v.site.t, v.site.compare(await.Context(v.site.t), v.client))
	return v
}

func (v *server) write(times int) *server {
	v.site.t.Helper()
	ctx := await.Context(v.site.t)
	for range times {
		assert.OK(v.site.t, v.site.write(ctx, v.client))
	}
	return v
}

func (v *server) stop() {
	v.site.t.Helper()
	v.client.Close()
	assert.OK(v.site.t, v.Stop())
}

func (v *server) kill() {
	v.site.t.Helper()
	v.client.Close()
	assert.OK(v.site.t, v.Kill())
}
