package hosted

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

const (
	wentBack   = "catalog_went_back"
	writesLost = "writes_lost"
)

// mishap is a site whose storage can go back.
type mishap struct {
	*Site
	t       *testing.T
	db      *pg.Service // nil for a directory
	metrics string      // of the first host
	backups string
}

// newMishap starts the hosts. One host uses a directory, and more use Postgres.
func newMishap(t *testing.T, hosts int, flags ...string) *mishap {
	m := &mishap{t: t, metrics: "http://" + ports.Address(t), backups: t.TempDir()}
	flags = append(flags, "--backup-continuous=1s", "--backup-to="+m.backups)
	if hosts > 1 {
		m.db = pg.RunService(t)
		flags = append(flags, "--datastore="+m.db.URL())
	}
	m.Site = Run(t, Options{Hosts: hosts, Flags: flags, FirstFlags: []string{"--listen-metrics-urls=" + m.metrics}})
	return m
}

func (m *mishap) run(command string) string {
	m.t.Helper()
	out, err := m.Command(m.t.Context(), strings.Fields(command)...)
	assert.OK(m.t, err)
	return out
}

func (m *mishap) create(names ...string) {
	for _, name := range names {
		m.run("create " + name + " --client-name " + name)
	}
}

// put writes a key on a new connection, and returns the revision.
func (m *mishap) put(host int, client string) (int64, error) {
	conn, err := m.Dial(host, m.CA.Client(client))
	assert.OK(m.t, err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(m.t.Context(), 20*time.Second)
	defer cancel()
	r, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k")})
	return r.GetHeader().GetRevision(), err
}

func (m *mishap) mustPut(host int, client string) (revision int64) {
	m.t.Helper()
	await.Success(m.t, "a write of "+client, func(context.Context) (err error) {
		revision, err = m.put(host, client)
		return err
	})
	return revision
}

func (m *mishap) wantRefused(clients ...string) {
	m.t.Helper()
	for host := range m.Hosts {
		for _, client := range clients {
			if revision, err := m.put(host, client); err == nil {
				m.t.Errorf("host %d has given %s the revision %d", host, client, revision)
			}
		}
	}
}

// awaitConditions waits until the first host's metrics have exactly these conditions, as NAME/STORE, and all hosts know that.
func (m *mishap) awaitConditions(want ...string) {
	m.t.Helper()
	slices.Sort(want)
	await.Success(m.t, "the conditions", func(ctx context.Context) error {
		resp, err := http.Get(m.metrics + "/metrics")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		var got []string
		for line := range strings.Lines(string(body)) {
			// The backup notices some of these losses too. That is not the subject here.
			if f := strings.Split(line, `"`); f[0] == "keelson_condition{name=" && (f[1] == wentBack || f[1] == writesLost) {
				got = append(got, f[1]+"/"+f[3])
			}
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			return fmt.Errorf("got %v, want %v", got, want)
		}
		// A command returns when all hosts have its listing.
		_, err = m.Command(ctx, "create", "probe", "--client-name=probe")
		return err
	})
}

func (m *mishap) wantShown(command string, texts ...string) {
	m.t.Helper()
	out := m.run(command)
	unwrapped := strings.Join(strings.Fields(out), " ")
	for _, text := range texts {
		if !strings.Contains(unwrapped, text) {
			m.t.Errorf("store %s lacks %q:\n%s", command, text, out)
		}
	}
}

func (m *mishap) restart() {
	m.t.Helper()
	for _, p := range m.Hosts {
		assert.OK(m.t, p.Kill())
	}
	if m.db != nil { // the rows of the killed hosts would delay the next command
		_, err := m.db.Primary.Query(m.t.Context(), "DELETE FROM keelson_host.catalog_hosts")
		assert.OK(m.t, err)
	}
	for _, p := range m.Hosts {
		assert.OK(m.t, p.Start(m.t.Context()))
	}
}

// awaitUnloaded waits until no host has a store loaded.
func (m *mishap) awaitUnloaded() {
	for host := range m.Hosts {
		conn, err := m.Dial(host, m.AdminCA.Client("admin"))
		assert.OK(m.t, err)
		await.Until(m.t, "the unloading", func() bool {
			list, err := adminpb.NewStoresClient(conn).List(m.t.Context(), new(adminpb.StoreListRequest))
			return err == nil && !slices.ContainsFunc(list.Stores, func(s *adminpb.StoreInfo) bool { return s.Use.GetLoaded() })
		})
		assert.OK(m.t, conn.Close())
	}
}

// folder returns the directory of a store's backup.
func (m *mishap) folder(name string) string {
	s, err := m.Stores.Show(m.t.Context(), &adminpb.StoreRequest{Name: name})
	assert.OK(m.t, err)
	return filepath.Join(m.backups, s.Id)
}

// onLoss runs a test for each way in which Postgres goes back. keep notes the present state, and returns the way back to it.
func onLoss(t *testing.T, test func(m *mishap, keep func() func()), flags ...string) {
	t.Run("failover", func(t *testing.T) { m := newMishap(t, 2, flags...); test(m, m.db.Fork) })
	t.Run("dump", func(t *testing.T) { m := newMishap(t, 2, flags...); test(m, m.db.Dump) })
}

func TestCatalogGoesBack(t *testing.T) {
	onLoss(t, func(m *mishap, keep func() func()) {
		m.create("probe", "red", "paused", "deleted", "purged", "limited", "trusting", "reverted", "calm")
		assert.OK(m.t, m.Save("other", testcert.Root("other")))
		goBack := keep()
		for _, command := range []string{
			"set red --client-name successor", "suspend paused", "delete deleted", "delete purged --purge", "set limited --quota 5MB",
			"set trusting --client-ca " + m.File("other.crt"), "suspend reverted", "resume reverted", "create late --client-name late",
		} {
			m.run(command)
		}
		goBack()
		lost := map[string]string{
			"red": `set --client-name from ["red"] to ["successor"]`, "paused": ": suspend", "deleted": ": delete (", "purged": "delete --purge",
			"limited": "set --quota from 0", "trusting": "CN=other", "late": ": create",
		}
		var held []string
		for name := range lost {
			held = append(held, wentBack+"/"+name)
		}
		for range 2 {
			m.awaitConditions(held...)
			for name, text := range lost {
				m.wantRefused(name)
				m.wantShown("show "+name, wentBack, text, "#if-the-catalog-or-a-store-goes-back")
			}
			m.mustPut(1, "calm")
			m.mustPut(1, "reverted")
			if log, _ := os.ReadFile(m.Hosts[0].Log); !strings.Contains(string(log), wentBack) {
				m.t.Error("the log does not have the condition")
			}
			m.restart()
		}
		m.wantShown("list", "CONDITIONS", wentBack)
		m.wantShown("set red --client-name successor", "have since been repeated")
		m.wantShown("resume limited", wentBack)
		m.wantRefused("successor", "limited")
		m.wantShown("accept limited", "lost and not reapplied: set --quota")
		for _, command := range []string{
			"accept red", "suspend paused", "accept paused", "delete deleted", "accept deleted", "delete purged --purge", "accept trusting",
			"delete late --purge",
		} {
			m.run(command)
		}
		m.awaitConditions()
		m.wantRefused("red", "paused", "deleted", "purged", "late")
		if revision := m.mustPut(1, "successor"); revision < lineage.UnattendedDistance {
			m.t.Errorf("no host has watched the store go back, but its revision is only %d", revision)
		}
		m.wantShown("accept red", "no loss to accept")
	})
}

// Only the first host has served the stores. It has red loaded when the database goes back, or has unloaded it.
func TestHostedWritesAreLost(t *testing.T) {
	test := func(m *mishap, keep func() func(), before func()) {
		m.create("probe", "red", "blue", "calm")
		m.mustPut(0, "red")
		// The log of calm must not grow after the copy. The start of its backup and its unloading may both append to it.
		nodetest.AwaitBackup(m.t, m.folder("calm"), m.mustPut(0, "calm"))
		before()
		goBack := keep()
		m.mustPut(0, "red")
		seen := map[string]int64{"red": m.mustPut(0, "red"), "blue": m.mustPut(0, "blue")}
		before()
		goBack()
		for range 2 {
			m.awaitConditions(writesLost+"/red", writesLost+"/blue")
			m.wantRefused("red", "blue")
			m.wantShown("show red", "clients had seen revision 4")
			m.mustPut(1, "calm")
			m.restart()
		}
		m.run("suspend red")
		m.run("resume red")
		m.wantRefused("red")
		m.wantShown("accept red", "compacted")
		m.run("restore blue --to 1")
		m.awaitConditions()
		for name, revision := range seen {
			for host := range m.Hosts {
				if got := m.mustPut(host, name); got <= revision+1 {
					m.t.Errorf("%s: revision %d after clients saw %d", name, got, revision)
				}
			}
		}
	}
	t.Run("loaded", func(t *testing.T) {
		onLoss(t, func(m *mishap, keep func() func()) { test(m, keep, func() {}) })
	})
	t.Run("unloaded", func(t *testing.T) {
		onLoss(t, func(m *mishap, keep func() func()) { test(m, keep, m.awaitUnloaded) }, "--idle-time=100ms")
	})
}

// The failover loses the switch to restored data, and a whole store with its writes.
func TestNewDataAreLost(t *testing.T) {
	m := newMishap(t, 2, "--idle-time=100ms")
	m.create("probe", "red")
	m.mustPut(0, "red")
	m.awaitUnloaded()
	failOver := m.db.Fork()
	m.run("restore red --new-revision 7000000000")
	m.create("late")
	seen := map[string]int64{"red": m.mustPut(0, "red"), "late": m.mustPut(0, "late")}
	m.awaitUnloaded()
	failOver()
	m.awaitConditions(wentBack+"/red", writesLost+"/red", wentBack+"/late", writesLost+"/late")
	m.wantRefused("red", "late")
	m.wantShown("show red", "restore or migrate")
	if out, err := m.Command(t.Context(), "accept", "late"); err == nil || !strings.Contains(out, "is gone") {
		t.Errorf("accept without data: %s", out)
	}
	m.run("accept red")
	m.run("restore late --to 2")
	m.awaitConditions()
	for name, revision := range seen {
		if got := m.mustPut(1, name); got <= revision+1 {
			t.Errorf("%s: revision %d after clients saw %d", name, got, revision)
		}
	}
}

func TestHarmlessFailover(t *testing.T) {
	m := newMishap(t, 2, "--idle-time=100ms")
	m.create("probe", "red")
	m.mustPut(1, "red") // a host that has never served a store cannot vouch for it, and raises its revision
	for i, event := range []func(){
		m.db.SwitchOver,
		func() { assert.OK(t, errors.Join(m.db.Primary.Stop(t.Context()), m.db.Primary.Restart(t.Context()))) },
		func() { assert.OK(t, errors.Join(m.db.Primary.Kill(), m.db.Primary.Restart(t.Context()))) },
		func() { m.db.Dump()() },
	} {
		m.run(fmt.Sprintf("set red --quota %dMB", 10+i))
		before := m.mustPut(0, "red")
		m.awaitUnloaded()
		event()
		for host := range m.Hosts {
			if got := m.mustPut(1-host, "red"); got != before+int64(host)+1 {
				t.Errorf("event %d: revision %d after %d", i, got, before)
			}
		}
		m.awaitConditions()
	}
	for _, p := range m.Hosts {
		if log, _ := os.ReadFile(p.Log); strings.Contains(string(log), wentBack) || strings.Contains(string(log), writesLost) {
			t.Error("a host has logged a condition")
		}
	}
}

func TestCatalogFileIsPutBack(t *testing.T) {
	operator.Demand(t, "catalog_went_back")
	m := newMishap(t, 1, "--idle-time=100ms", "--data-dir=data")
	m.create("probe", "red", "restored", "same")
	m.mustPut(0, "restored")
	m.awaitUnloaded()
	keep := func(name string) (putBack func()) {
		path := m.File("host0/data/catalog/" + name + ".store")
		old, err := os.ReadFile(path)
		assert.OK(t, err)
		return func() { assert.OK(t, os.WriteFile(path, old, 0o600)) }
	}
	red, restored, same := keep("red"), keep("restored"), keep("same")
	m.run("set red --client-name successor")
	m.run("restore restored --new-revision 7000000000")
	seen := m.mustPut(0, "restored")
	same()
	restored()
	m.awaitConditions(wentBack+"/restored", writesLost+"/restored")
	red()
	assert.OK(t, errors.Join(m.Hosts[0].Stop(), m.Hosts[0].Start(t.Context())))
	m.awaitConditions(wentBack+"/restored", writesLost+"/restored", wentBack+"/red")
	m.wantRefused("red", "successor", "restored")
	m.mustPut(0, "same")
	m.follow(m.see(wentBack, "red"), operating{})
	m.follow(m.see(writesLost, "restored"), operating{way: 1})
	m.awaitConditions()
	m.mustPut(0, "red")
	if got := m.mustPut(0, "restored"); got <= seen+1 {
		t.Errorf("revision %d after clients saw %d", got, seen)
	}
}

// The remedy of writes_lost is a restore. That must not lose more than the failover has, if the backup is older than the database.
func TestRestoreAfterLostWrites(t *testing.T) {
	m := newMishap(t, 2)
	m.create("probe", "red", "behind")
	folders := map[string]string{}
	for _, name := range []string{"red", "behind"} {
		folders[name] = m.folder(name)
		nodetest.AwaitBackup(t, folders[name], m.mustPut(0, name))
	}
	m.run("suspend behind") // so that nothing is uploaded during the copy
	early := filepath.Join(t.TempDir(), "early")
	assert.OK(t, os.CopyFS(early, os.DirFS(folders["behind"])))
	m.run("resume behind")
	m.mustPut(0, "behind")
	failOver := m.db.Fork()
	m.mustPut(0, "behind")
	seen := m.mustPut(0, "red")
	nodetest.AwaitBackup(t, folders["red"], seen)
	failOver()
	m.awaitConditions(writesLost+"/red", writesLost+"/behind")
	assert.OK(t, errors.Join(os.RemoveAll(folders["behind"]), os.Rename(early, folders["behind"])))

	if out := m.follow(m.see(writesLost, "red"), operating{}); !strings.Contains(out, fmt.Sprintf("to revision %d ", seen)) {
		t.Errorf("the remedy: %s", out)
	}
	if out, err := m.Command(t.Context(), "restore", "behind"); err == nil || !strings.Contains(out, "keelson store accept behind") {
		t.Fatalf("a restore of an older backup: %s", out)
	}
	m.awaitConditions(writesLost + "/behind")
	m.wantShown("restore behind --timeline 1", "Restored")
	m.awaitConditions()
}

// A store that has lost all its keys looks empty. A migration does not raise the revision, so it must not end the hold unasked.
func TestMigrationAfterLostWrites(t *testing.T) {
	m := newMishap(t, 2)
	m.create("probe", "red")
	failOver := m.db.Fork()
	m.mustPut(0, "red")
	failOver()
	m.awaitConditions(writesLost + "/red")
	source, err := m.Stores.Show(t.Context(), &adminpb.StoreRequest{Name: "probe"})
	assert.OK(t, err)
	migrate := func(flags ...string) (string, error) {
		args := []string{"migrate", "--from=" + m.db.URL() + "&datastore-name=" + source.Location, "--to=store:red", "--admin-socket=admin.sock"}
		cmd := exec.CommandContext(t.Context(), m.binary, append(args, flags...)...)
		cmd.Dir = m.File("host0")
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	if out, err := migrate(); err == nil || !strings.Contains(out, "has lost writes") {
		t.Fatalf("a migration without --replace: %s", out)
	}
	if out, err := migrate("--replace"); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	m.awaitConditions()
}
