package releases

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// century is in seconds.
const century = 100 * 365 * 24 * 3600

// site is the directory of one scenario. All servers and commands run in it. Its methods fail the test on an error.
type site struct {
	*testing.T
	dir string
	// minor is the version of the release that writes the directory, or has written it.
	minor    int
	binary   string
	postgres func() *pg.Server
}

func (s *site) path(name string) string { return filepath.Join(s.dir, name) }

func (s *site) must(_ any, err error) {
	s.Helper()
	assert.OK(s, err)
}

func (s *site) save(name, text string) {
	s.Helper()
	assert.OK(s, os.MkdirAll(filepath.Dir(s.path(name)), 0o700), os.WriteFile(s.path(name), []byte(text), 0o600))
}

func (s *site) load(name string) string {
	s.Helper()
	text, err := os.ReadFile(s.path(name))
	assert.OK(s, err)
	return string(text)
}

func (s *site) try(program string, args ...string) (string, error) {
	cmd := exec.CommandContext(await.Context(s), program, args...)
	cmd.Dir = s.dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s %q: %w\n%s", filepath.Base(program), args, err, out)
	}
	return string(out), err
}

func (s *site) exec(program string, args ...string) string {
	s.Helper()
	out, err := s.try(program, args...)
	assert.OK(s, err)
	return out
}

// keelson runs a command. Spaces separate its arguments.
func (s *site) keelson(format string, args ...any) string {
	s.Helper()
	return s.exec(s.binary, strings.Fields(fmt.Sprintf(format, args...))...)
}

// insist is like keelson, but repeats the command until it succeeds.
func (s *site) insist(format string, args ...any) {
	s.Helper()
	await.Success(s, "keelson "+format, func(context.Context) error {
		_, err := s.try(s.binary, strings.Fields(fmt.Sprintf(format, args...))...)
		return err
	})
}

// server returns a server that does not run yet. Its data directory has its name.
func (s *site) server(name string, flags ...string) *launch.Server {
	return launch.Prepare(s, launch.Options{
		Binary: s.binary, Name: name, WorkDir: s.dir, DataDir: name, PeerURL: "unix://" + name + ":2380", Flags: flags, StopTimeout: await.Limit,
	})
}

func (s *site) start(servers ...*launch.Server) *launch.Server {
	s.Helper()
	assert.OK(s, launch.StartAll(s.Context(), servers...))
	return servers[0]
}

func (s *site) kill(servers ...*launch.Server) {
	s.Helper()
	for _, v := range servers {
		assert.OK(s, v.Kill())
	}
}

func (s *site) client(v *launch.Server) *clientv3.Client {
	return etcdtest.Client(s, clientv3.Config{Endpoints: []string{v.Endpoint}})
}

// root returns a client that logs in, if the release has authentication.
func (s *site) root(v *launch.Server) *clientv3.Client {
	if s.minor < 2 {
		return s.client(v)
	}
	return etcdtest.Client(s, clientv3.Config{Endpoints: []string{v.Endpoint}, Username: "root", Password: "root"})
}

// holder returns the settings of a client with the files ca.crt, client.crt and client.key in a folder.
func (s *site) holder(folder string) *tls.Config {
	pair, err := tls.LoadX509KeyPair(s.path(folder+"/client.crt"), s.path(folder+"/client.key"))
	assert.OK(s, err)
	config := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM([]byte(s.load(folder + "/ca.crt")))
	return config
}

func (s *site) clientAs(folder string, v *launch.Server) *clientv3.Client {
	return etcdtest.Client(s, clientv3.Config{Endpoints: []string{"https://" + v.Endpoint}, TLS: s.holder(folder)})
}

// database creates a database, and returns its URL. It has the content of the dump, if the directory has one.
func (s *site) database() (url string, dump func()) {
	const file = "postgres.sql"
	server, name := s.postgres(), fmt.Sprintf("d%x", sha256.Sum224([]byte(s.dir)))
	url = pg.Database(s, server, name)
	if *write == "" {
		s.must(server.QueryIn(s.Context(), name, s.load(file)))
	}
	return url, func() {
		sql, err := server.DumpSQL(s.Context(), name)
		assert.OK(s, err)
		// Older versions of psql and Postgres know neither these commands nor this setting.
		s.save(file, strings.Join(slices.DeleteFunc(strings.Split(sql, "\n"), func(line string) bool {
			return strings.HasPrefix(line, `\restrict`) || strings.HasPrefix(line, `\unrestrict`) || strings.HasPrefix(line, "SET transaction_timeout")
		}), "\n"))
	}
}

// change adds, overwrites and deletes keys, and adds a lease. It ends with a put, and returns the revision of that.
func (s *site) change(c *clientv3.Client, label string) int64 {
	s.Helper()
	ctx := await.Context(s)
	s.must(c.Put(ctx, "/label", label))
	s.must(c.Delete(ctx, "/brief/", clientv3.WithPrefix()))
	s.must(c.Txn(ctx).Then(
		clientv3.OpPut("/brief/"+label, label),
		clientv3.OpPut("/empty/"+label, ""),
		clientv3.OpPut("/binary/"+label, "\xff\x00"+label),
		clientv3.OpPut("/large/"+label, strings.Repeat(label, 2000)),
	).Commit())
	lease, err := c.Grant(ctx, century)
	assert.OK(s, err)
	put, err := c.Put(ctx, "/leased/"+label, label, clientv3.WithLease(lease.ID))
	assert.OK(s, err)
	return put.Header.Revision
}

// fill gives a store a compacted past, with holes in its log, and a past that can be read.
func (s *site) fill(c *clientv3.Client) {
	s.Helper()
	s.change(c, "first")
	s.must(c.Compact(await.Context(s), s.change(c, "second"), clientv3.WithCompactPhysical()))
	s.change(c, "third")
}

// addUsers adds root and alice, whose passwords are their names.
func (s *site) addUsers(c *clientv3.Client) {
	s.Helper()
	ctx := await.Context(s)
	for _, name := range []string{"root", "alice"} {
		s.must(c.RoleAdd(ctx, name))
		s.must(c.UserAdd(ctx, name, name))
		s.must(c.UserGrantRole(ctx, name, name))
	}
	s.must(c.RoleGrantPermission(ctx, "alice", "/label", "/labem", clientv3.PermissionType(clientv3.PermRead)))
}

// content returns a line for each key, lease, user and role. A restore keeps all of these.
func (s *site) content(c *clientv3.Client) string {
	s.Helper()
	ctx := await.Context(s)
	var lines []string
	add := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format+"\n", args...)) }
	keys, err := c.Get(ctx, "/", clientv3.WithPrefix())
	assert.OK(s, err)
	for _, kv := range keys.Kvs {
		add("key %q = %.20q sha256=%.8x created=%d modified=%d version=%d lease=%x",
			kv.Key, kv.Value, sha256.Sum256(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
	}
	leases, err := c.Leases(ctx)
	assert.OK(s, err)
	for _, l := range leases.Leases {
		lease, err := c.TimeToLive(ctx, l.ID, clientv3.WithAttachedKeys())
		assert.OK(s, err)
		add("lease %x ttl=%d keys=%q", l.ID, lease.GrantedTTL, lease.Keys)
	}
	if s.minor >= 2 {
		users, err := c.UserList(ctx)
		assert.OK(s, err)
		for _, name := range users.Users {
			user, err := c.UserGet(ctx, name)
			assert.OK(s, err)
			role, err := c.RoleGet(ctx, name)
			assert.OK(s, err)
			add("user %s roles=%q", name, user.Roles)
			for _, p := range role.Perm {
				add("role %s may %v from %q to %q", name, p.PermType, p.Key, p.RangeEnd)
			}
		}
	}
	slices.Sort(lines)
	return strings.Join(lines, "")
}

// past returns the cluster's ID, the revisions, each event since the compaction, and the number of keys after it.
func (s *site) past(c *clientv3.Client) string {
	s.Helper()
	ctx, cancel := context.WithCancel(await.Context(s))
	defer cancel()
	now, err := c.Get(ctx, "/label")
	assert.OK(s, err)
	compacted := (<-c.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(1))).CompactRevision
	text := fmt.Sprintf("cluster %x revision=%d compacted=%d\n", now.Header.ClusterId, now.Header.Revision, compacted)
	events := c.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(compacted+1), clientv3.WithPrevKV())
	for seen := compacted; seen < now.Header.Revision; {
		response := <-events
		assert.OK(s, response.Err(), ctx.Err())
		for _, e := range response.Events {
			seen = e.Kv.ModRevision
			then, err := c.Get(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(seen), clientv3.WithCountOnly())
			assert.OK(s, err)
			text += fmt.Sprintf("%d %v %q = %.20q was=%.20q keys=%d\n", seen, e.Type, e.Kv.Key, e.Kv.Value, e.PrevKv.GetValue(), then.Count)
		}
	}
	return text
}

// note saves what the release responds, under a name.
func (s *site) note(name string, c *clientv3.Client) {
	s.Helper()
	s.save("answers/"+name+".content", s.content(c))
	s.save("answers/"+name+".past", s.past(c))
}

func (s *site) compare(file, got string) {
	s.Helper()
	if want := s.load("answers/" + file); got != want {
		s.Fatalf("%s: got\n%s\nbut the release has responded\n%s", file, got, want)
	}
}

func (s *site) wantContent(name string, c *clientv3.Client) {
	s.Helper()
	s.compare(name+".content", s.content(c))
}

func (s *site) wantAll(name string, c *clientv3.Client) {
	s.Helper()
	s.wantContent(name, c)
	s.compare(name+".past", s.past(c))
}

// revision returns the revision of a note.
func (s *site) revision(name string) (revision int64) {
	s.Helper()
	var cluster uint64
	s.must(fmt.Sscanf(s.load("answers/"+name+".past"), "cluster %x revision=%d", &cluster, &revision))
	return revision
}

// goOn writes to an opened store, and scrubs the release's rows. The content then has the note "new".
func (s *site) goOn(c *clientv3.Client) {
	s.Helper()
	revision := s.change(c, "new")
	if last := s.revision("last"); revision <= last {
		s.Fatalf("the revision is %d, and the release has reached %d", revision, last)
	}
	s.must(c.Compact(await.Context(s), revision, clientv3.WithCompactPhysical()))
	s.note("new", c)
}
