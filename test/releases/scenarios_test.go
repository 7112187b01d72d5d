package releases

import (
	"context"
	"crypto/tls"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"filippo.io/age"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

var scenarios = []scenario{
	{"single", []int{1, 2, 3}, writeSingle, openSingle},
	{"cluster", []int{1}, writeCluster, openCluster},
	{"postgres", []int{1, 3}, writePostgres, openPostgres},
	{"kine-file", []int{2, 5, 6}, writeKineFile, openKineFile},
	{"kine-postgres", []int{2, 6}, writeKinePostgres, openKinePostgres},
	{"kine-dropped", []int{3}, writeKineDropped, openKineDropped},
	{"backup", []int{3}, writeBackup, openBackup},
	{"host", []int{3}, func(s *site) { writeHost(s) }, func(s *site) { openHost(s) }},
	{"host-postgres", []int{3}, writeHostPostgres, openHostPostgres},
	{"relaxed", []int{4}, writeRelaxed, openRelaxed},
	{"pair", []int{4}, writePair, openPair},
	{"init", []int{5, 6}, writeInit, openInit},
	{"standby", []int{5}, writeStandby, openStandby},
}

const (
	cheapPasswords = "--bcrypt-cost=4"
	keepBackups    = "--backup-keep-for=876000h"
)

// writeSingle leaves a killed server with users and quotas, and its snapshot. The last writes are only in the Raft log, or for 0.1 in
// SQLite's -wal file.
func writeSingle(s *site) {
	v := s.start(s.server("single", cheapPasswords))
	s.fill(s.client(v))
	if s.minor >= 3 {
		s.keelson("quota set /label --keys 1 --endpoints %s", v.Endpoint)
	}
	assert.OK(s, v.Stop())
	c := s.client(s.start(v))
	if s.minor >= 4 {
		s.keelson("quota set /exact --exact --bytes 100 --endpoints %s", v.Endpoint)
	}
	if s.minor >= 2 {
		s.addUsers(c)
	}
	s.change(c, "saved")
	s.note("saved", c)
	s.keelson("snapshot save saved.db --endpoints %s", v.Endpoint)
	if s.minor >= 2 {
		s.must(c.AuthEnable(await.Context(s)))
	}
	c = s.root(v)
	s.change(c, "last")
	s.note("last", c)
	s.kill(v)
}

func openSingle(s *site) {
	s.keelson("check --data-dir single")
	v := s.start(s.server("single"))
	c, ctx := s.root(v), await.Context(s)
	s.wantAll("last", c)
	if s.minor >= 2 {
		alice := etcdtest.Client(s, clientv3.Config{Endpoints: []string{v.Endpoint}, Username: "alice", Password: "alice"})
		assert.Equal(s, etcdtest.Get(s, alice, "/label"), "last")
		_, err := alice.Put(ctx, "/label", "")
		assert.Fails(s, err, "permission denied")
	}
	if s.minor >= 3 {
		_, err := c.Put(ctx, "/label-2", "")
		assert.Fails(s, err, "quota exceeded")
	}
	if s.minor >= 4 {
		_, err := c.Put(ctx, "/exact", strings.Repeat("x", 200))
		assert.Fails(s, err, "quota exceeded")
		s.must(c.Put(ctx, "/exactly", strings.Repeat("x", 200)))
	}
	s.goOn(c)
	s.kill(v)
	s.wantAll("new", s.root(s.start(v)))
	assert.OK(s, v.Stop())
	s.keelson("check --data-dir single")

	s.keelson("snapshot restore saved.db --data-dir restored")
	s.wantContent("saved", s.client(s.start(s.server("restored"))))
}

// members returns three members. One has its Raft log in a directory of its own.
func members(s *site) []*launch.Server {
	all := []*launch.Server{s.server("a"), s.server("b"), s.server("c", "--wal-dir=c-wal")}
	for _, v := range all {
		v.InitialCluster = launch.Peers(all...)
	}
	return all
}

// writeCluster leaves two killed members, and a stopped one that lacks the last writes.
func writeCluster(s *site) {
	all := members(s)
	c := s.client(s.start(all...))
	s.fill(c)
	assert.OK(s, all[1].Stop())
	await.Success(s, "a leader", func(ctx context.Context) error { _, err := c.Put(ctx, "/label", ""); return err })
	s.change(c, "last")
	s.note("last", c)
	s.kill(all...)
}

func openCluster(s *site) {
	all := members(s)
	s.start(all...)
	for _, v := range all {
		s.wantAll("last", s.client(v))
	}
	s.goOn(s.client(all[1]))
	s.wantContent("new", s.client(all[2]))
}

func writePostgres(s *site) {
	url, dump := s.database()
	v := s.start(s.server("first", "--datastore="+url, cheapPasswords))
	c := s.client(v)
	s.fill(c)
	if s.minor >= 2 {
		s.addUsers(c)
	}
	s.change(c, "last")
	s.note("last", c)
	assert.OK(s, v.Stop())
	dump()
}

// openPostgres starts two servers at once, so either may migrate the tables.
func openPostgres(s *site) {
	url, _ := s.database()
	first, second := s.server("first", "--datastore="+url), s.server("second", "--datastore="+url)
	s.wantAll("last", s.client(s.start(first, second)))
	s.goOn(s.client(second))
	s.wantAll("new", s.client(first))
	s.keelson("check --datastore %s", url)
}

// kine returns a binary in the place of kine. It does not run yet.
func (s *site) kine(binary, endpoint string) *launch.Server {
	link := filepath.Join(s.TempDir(), "kine") // Keelson runs as kine under this name
	assert.OK(s, os.Symlink(binary, link))
	return launch.Prepare(s, launch.Options{
		Binary: link, Syntax: launch.Kine, WorkDir: s.dir, Flags: []string{"--endpoint=" + launch.KineEndpoint(endpoint)}, StopTimeout: await.Limit,
	})
}

// takeOver lets kine write a table. It returns the release, which has taken the table over and written more.
func takeOver(s *site, endpoint string) *launch.Server {
	kine := s.start(s.kine(launch.Binary(s, "kine"), endpoint))
	for i := range 3 {
		etcdtest.Create(s, s.client(kine), fmt.Sprint("/kine/", i), "of kine")
	}
	assert.OK(s, kine.Stop())
	v := s.start(s.kine(s.binary, endpoint))
	s.fill(s.client(v))
	return v
}

// refusesFile checks that a start on a file fails for a reason.
func (s *site) refusesFile(file, reason string) {
	s.Helper()
	v := s.kine(s.binary, "sqlite://"+file)
	if err := v.Start(s.Context()); err == nil || !strings.Contains(v.Output(), reason) {
		s.Fatalf("got the error %v, want a refusal with %q", err, reason)
	}
}

// copyFile copies kine's file alone into a folder, as the backup of a host does.
func (s *site) copyFile(folder string) {
	s.exec("sh", "-ec", `mkdir "$0"; for file in state.db state.db-wal; do [ ! -e $file ] || cp $file "$0"; done`, folder)
}

// writeKineFile leaves a killed server, and an older copy of kine's file.
func writeKineFile(s *site) {
	v := takeOver(s, "sqlite://state.db")
	s.note("copy", s.client(v))
	assert.OK(s, v.Stop())
	s.copyFile("copy")
	c := s.client(s.start(v))
	s.change(c, "last")
	s.note("last", c)
	s.kill(v)
}

func openKineFile(s *site) {
	if s.minor >= 6 {
		s.wantContent("copy", s.client(s.start(s.kine(s.binary, "sqlite://copy/state.db"))))
	} else {
		s.refusesFile("copy/state.db", "has only the old data")
	}
	// Before 0.6 an older copy beside the store is refused too. Before 0.4 only this version's first start makes it an older one.
	refusesBesideStore := func() {
		s.exec("sh", "-ec", "rm -rf copy/state.db.keelson; cp -a state.db.keelson copy")
		s.refusesFile("copy/state.db", "is an older copy")
	}
	if s.minor == 4 || s.minor == 5 {
		refusesBesideStore()
	}
	v := s.start(s.kine(s.binary, "sqlite://state.db"))
	s.wantAll("last", s.client(v))
	s.goOn(s.client(v))
	assert.OK(s, v.Stop())
	if s.minor < 6 {
		refusesBesideStore()
	}
	s.copyFile("current")
	s.wantContent("new", s.client(s.start(s.kine(s.binary, "sqlite://current/state.db"))))
}

func writeKineDropped(s *site) {
	v := takeOver(s, "sqlite://state.db")
	s.note("last", s.client(v))
	assert.OK(s, v.Stop())
	s.keelson("kine drop --yes --endpoint=sqlite://state.db")
}

// openKineDropped checks that the file stays without rows.
func openKineDropped(s *site) {
	v := s.start(s.kine(s.binary, "sqlite://state.db"))
	s.wantAll("last", s.client(v))
	s.goOn(s.client(v))
	assert.OK(s, v.Stop())
	s.copyFile("copy")
	s.refusesFile("copy/state.db", "its rows were dropped")
}

func writeKinePostgres(s *site) {
	url, dump := s.database()
	v := takeOver(s, url)
	s.note("last", s.client(v))
	assert.OK(s, v.Stop())
	dump()
}

func openKinePostgres(s *site) {
	url, _ := s.database()
	v := s.start(s.kine(s.binary, url))
	s.wantAll("last", s.client(v))
	s.goOn(s.client(v))
	assert.OK(s, v.Stop())
	s.keelson("kine release --endpoint=%s", launch.KineEndpoint(url))
}

func backedUp(s *site, name string, flags ...string) *launch.Server {
	return s.server(name, append(flags, "--backup-continuous=10ms", s.backupAt("--backup-to"), keepBackups, "--backup-recipient="+s.load("recipient"))...)
}

// backupAt returns a flag that names the backup. The first release with a continuous backup has only one flag for that.
func (s *site) backupAt(flag string) string {
	if *write == "0.3" {
		flag = "--backup-dir"
	}
	return flag + "=" + s.path("backup")
}

// writeBackup leaves a stopped server, and an encrypted continuous backup. That has a base with content, and merged objects.
func writeBackup(s *site) {
	//lint:ignore SA1019 users keep their X25519 keys, and a hybrid key adds kilobytes to each object
	key, err := age.GenerateX25519Identity()
	assert.OK(s, err)
	s.save("recipient", key.Recipient().String())
	s.save("identity", key.String())
	v := s.start(s.server("server", cheapPasswords))
	s.addUsers(s.client(v))
	s.fill(s.client(v))
	s.note("base", s.client(v))
	assert.OK(s, v.Stop())

	v = s.start(backedUp(s, "server"))
	c := s.client(v)
	s.insist("backup verify %s --backup-identity-file identity", s.backupAt("--from"))
	s.change(c, "merged")
	s.note("merged", c)
	await.Until(s, "a merged object", func() bool {
		s.must(c.Put(await.Context(s), "/often", ""))
		// The last two fields of a name are the number of merges and a tag.
		merged, _ := filepath.Glob(s.path("backup/continuous/v1/*/*/log-*-1-????????"))
		return len(merged) > 0
	})
	s.change(c, "last")
	s.note("last", c)
	assert.OK(s, v.Stop())
}

func openBackup(s *site) {
	restore := func(name string) {
		s.keelson("restore %s --backup-identity-file identity --to %d --data-dir %s", s.backupAt("--from"), s.revision(name), name)
		v := s.start(s.server(name))
		s.wantContent(name, s.client(v))
		s.kill(v)
	}
	s.keelson("backup verify %s --backup-identity-file identity", s.backupAt("--from"))
	restore("base")
	restore("merged")

	// The server continues the release's timeline.
	v := s.start(backedUp(s, "server"))
	s.wantAll("last", s.client(v))
	s.goOn(s.client(v))
	assert.OK(s, v.Stop())
	timelines, _ := filepath.Glob(s.path("backup/continuous/v1/*/*"))
	assert.Equal(s, len(timelines), 1)
	restore("last")
	s.wantContent("new", s.client(s.start(backedUp(s, "empty", "--restore-if-empty", "--backup-identity-file=identity"))))
}

func host(s *site, flags []string) *launch.Server {
	v := s.server("host", append(flags, "--cert-file=host.crt", "--key-file=host.key", "--trusted-ca-file=red/ca.crt",
		"--backup-continuous=10ms", s.backupAt("--backup-to"), keepBackups)...)
	v.Syntax, v.Secure = launch.Host, true
	return s.start(v)
}

// writeHost leaves a host with three stores. The clients of red and blue have one name, so only the CA tells them apart.
func writeHost(s *site, flags ...string) {
	lasting := func(c *testcert.Cert) { c.NotAfter = c.NotBefore.Add(century * time.Second) }
	ca, blueCA := testcert.Root("clients", lasting), testcert.Root("blue", lasting)
	server := ca.Server("host", lasting, testcert.Hosts("127.0.0.1"))
	s.save("host.crt", server.PEM())
	s.save("host.key", server.KeyPEM())
	s.save("blue-ca.crt", blueCA.PEM())
	for folder, cert := range map[string]*testcert.Cert{"red": ca.Client("red", lasting), "blue": blueCA.Client("red", lasting), "idle": ca.Client("idle", lasting)} {
		s.save(folder+"/ca.crt", ca.PEM())
		s.save(folder+"/client.crt", cert.PEM())
		s.save(folder+"/client.key", cert.KeyPEM())
	}
	v := host(s, flags)
	s.keelson("store create red --client-name former --data-dir host")
	s.keelson("store set red --client-name red --quota 123000000 --data-dir host")
	s.keelson("store create blue --client-ca blue-ca.crt --data-dir host")
	s.keelson("store create idle --client-name idle --data-dir host")
	for _, name := range []string{"red", "blue", "idle"} {
		c := s.clientAs(name, v)
		s.fill(c)
		s.change(c, name)
		s.note(name, c)
	}
	s.keelson("store suspend idle --data-dir host")
	assert.OK(s, v.Stop())

	c := s.clientAs("red", s.start(v))
	s.change(c, "last")
	s.note("last", c)
	assert.OK(s, v.Stop())

	// These files only hold disk space. They have a megabyte of random bytes, which an archive cannot compress.
	reserve, _ := filepath.Glob(s.path("host/catalog/reserve/*"))
	for _, file := range reserve {
		name := strings.TrimPrefix(file, s.dir)
		s.save(name, strings.Repeat("x", len(s.load(name))))
	}
}

func openHost(s *site, flags ...string) {
	v := host(s, flags)
	red := s.clientAs("red", v)
	s.wantAll("last", red)
	s.wantAll("blue", s.clientAs("blue", v))
	status, err := red.Status(await.Context(s), red.Endpoints()[0])
	assert.OK(s, err)
	assert.Equal(s, status.DbSizeQuota, 123_000_000)
	if shown := s.keelson("store show idle --data-dir host"); !strings.Contains(shown, "suspended") {
		s.Fatalf("the store is not suspended:\n%s", shown)
	}
	s.keelson("store resume idle --data-dir host")
	s.wantAll("idle", s.clientAs("idle", v))
	s.goOn(red)
	s.keelson("store restore red --to %d --data-dir host", s.revision("red"))
	s.kill(v)
	s.wantContent("red", s.clientAs("red", s.start(v)))
}

func writeHostPostgres(s *site) {
	url, dump := s.database()
	writeHost(s, "--datastore="+url)
	dump()
}

func openHostPostgres(s *site) {
	url, _ := s.database()
	openHost(s, "--datastore="+url)
}

// writeRelaxed leaves a killed server with relaxed writes. Its last write was strict, so none is lost.
func writeRelaxed(s *site) {
	v := s.start(s.server("relaxed", "--sync=relaxed", "--sync-relaxed-prefixes=/label"))
	s.fill(s.client(v))
	s.note("last", s.client(v))
	s.kill(v)
}

// openRelaxed checks that the revision is raised, because clients may have seen revisions that the kill has lost.
func openRelaxed(s *site) {
	c := s.client(s.start(s.server("relaxed")))
	s.wantContent("last", c)
	_, err := c.Get(await.Context(s), "/label", clientv3.WithRev(s.revision("last")))
	assert.Fails(s, err, "compacted")
	s.goOn(c)
}

func pair(s *site) (a, b *launch.Server) {
	a, b = s.server("a"), s.server("b")
	for _, v := range []*launch.Server{a, b} {
		v.NoInitialCluster, v.Flags = true, []string{"--peers=" + launch.Peers(a, b), "--witness=" + s.path("witness")}
	}
	return a, b
}

// writePair leaves a member that has taken over, its partner, which still has their pact, and the witness.
func writePair(s *site) {
	assert.OK(s, os.Mkdir(s.path("witness"), 0o700))
	a, b := pair(s)
	c := s.client(s.start(a, b))
	assert.OK(s, a.AwaitLog(await.Context(s), ": either member can"))
	s.fill(c)
	s.kill(b)
	await.Success(s, "the takeover", func(ctx context.Context) error { _, err := c.Put(ctx, "/label", ""); return err })
	s.change(c, "last")
	s.note("last", c)
	s.kill(a)
}

// openPair starts the partner first. It must read from the witness that it may not serve its old data.
func openPair(s *site) {
	a, b := pair(s)
	assert.OK(s, b.Launch())
	assert.OK(s, b.AwaitLog(await.Context(s), "has taken over"))
	s.wantAll("last", s.client(s.start(a)))
	s.goOn(s.client(a))
	assert.OK(s, b.AwaitReady(await.Context(s)))
	s.wantContent("new", s.client(b))
}

// machine returns the server of "keelson init" in the folder "machine", on a free pair of ports.
func machine(s *site) (v *launch.Server, peer string) {
	port, err := ports.Pair()
	assert.OK(s, err)
	v = s.server("machine", "--config-file=machine/keelson.yaml")
	v.Syntax, v.Endpoint = launch.Verbatim, ports.At(port)
	return v, ports.At(port + 1)
}

// writeInit leaves a machine of "keelson init" with its backup, two clients of which one is revoked, and the certificates from before.
func writeInit(s *site) {
	v, peer := machine(s)
	s.keelson("init --dir machine --name machine --address %s --backup-to %s", v.Endpoint, s.path("backup"))
	s.save("places", strings.Join([]string{s.dir, v.Endpoint, peer}, " "))
	s.start(v)
	for _, name := range []string{"admitted", "revoked"} {
		s.insist("cert issue %s --out %[1]s --valid-for 36500d --dir machine", name)
	}
	s.exec("cp", "-a", "machine/pki", "pki-before")
	s.keelson("cert revoke revoked --dir machine")
	c := s.clientAs("admitted", v)
	s.fill(c)
	s.note("last", c)
	await.Until(s, "the revocation in the backup", func() bool {
		excerpts, _ := filepath.Glob(s.path("backup/revocations/v1/*.json"))
		return s.minor < 6 || len(excerpts) > 0
	})
	assert.OK(s, v.Stop())
}

func openInit(s *site) {
	v, peer := machine(s)
	was := strings.Fields(s.load("places"))
	s.save("machine/keelson.yaml", strings.NewReplacer(was[0], s.dir, was[1], v.Endpoint, was[2], peer).Replace(s.load("machine/keelson.yaml")))
	wantRevoked := func() {
		s.Helper()
		conn, err := (&tls.Dialer{Config: s.holder("revoked")}).DialContext(await.Context(s), "tcp", v.Endpoint)
		if err == nil { // in TLS 1.3 the first read has the server's verdict
			defer conn.Close()
			_, _ = fmt.Fprint(conn, "GET /version HTTP/1.0\r\n\r\n")
			_, err = conn.Read(make([]byte, 1))
		}
		assert.Fails(s, err, "certificate")
	}
	s.exec("cp", "-a", "backup", "backup-before")
	c := s.clientAs("admitted", s.start(v))
	s.wantAll("last", c)
	wantRevoked()
	s.goOn(c)
	assert.OK(s, v.Stop())

	// The release's backup brings the data back. Since 0.6 it also has the revocation, which the older certificates lack.
	s.exec("sh", "-ec", "rm -r machine/data machine/pki backup; mv pki-before machine/pki; mv backup-before backup")
	s.wantContent("last", s.clientAs("admitted", s.start(v)))
	if s.minor >= 6 {
		wantRevoked()
	}
}

func standby(s *site) (source, follower *launch.Server) {
	source = s.server("source")
	return source, s.server("standby", "--standby-of="+source.URL())
}

// awaitLabel waits until a standby has the last key of a change.
func (s *site) awaitLabel(c *clientv3.Client, label string) {
	s.Helper()
	await.Success(s, "the standby", func(ctx context.Context) error {
		got, err := c.Get(ctx, "/leased/"+label)
		if err == nil && len(got.Kvs) == 0 {
			err = fmt.Errorf("it lacks the change %s", label)
		}
		return err
	})
}

func writeStandby(s *site) {
	source, follower := standby(s)
	s.fill(s.client(s.start(source)))
	c := s.client(s.start(follower))
	s.awaitLabel(c, "third")
	s.change(s.client(source), "last")
	s.awaitLabel(c, "last")
	s.note("last", c)
	s.kill(follower, source)
}

func openStandby(s *site) {
	source, follower := standby(s)
	s.start(source)
	c := s.client(s.start(follower))
	s.wantAll("last", c)
	s.change(s.client(source), "followed")
	s.awaitLabel(c, "followed")
	s.insist("cutover --yes --max-pause 1m --endpoints %s", follower.Endpoint)
	s.goOn(c)
}
