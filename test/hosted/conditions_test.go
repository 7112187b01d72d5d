package hosted

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

func (m *mishap) dataOf(name string) string {
	s, err := m.Stores.Show(m.t.Context(), &adminpb.StoreRequest{Name: name})
	assert.OK(m.t, err)
	return m.File("host0/data/stores/" + s.Location)
}

// whileStopped makes a change between two runs of the first host.
func (m *mishap) whileStopped(change func() error) {
	m.t.Helper()
	assert.OK(m.t, errors.Join(m.Hosts[0].Stop(), change(), m.Hosts[0].Start(m.t.Context())))
}

// fill overwrites one key until the store has the alarm NOSPACE.
func (m *mishap) fill(name string) {
	conn, err := m.Dial(0, m.CA.Client(name))
	assert.OK(m.t, err)
	defer conn.Close()
	await.Until(m.t, "NOSPACE", func() bool {
		_, err := pb.NewKVClient(conn).Put(m.t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 200_000)})
		return errors.Is(err, rpctypes.ErrGRPCNoSpace)
	})
}

func TestNoSpaceOutlastsUnloadAndRestart(t *testing.T) {
	t.Parallel()
	m := newMishap(t, 1, "--idle-time=50ms", "--quota-backend-bytes=2000000")
	m.create("red", "paused")
	m.fill("red")
	m.fill("paused")
	m.run("suspend paused")
	m.awaitUnloaded()
	before := m.awaitIn("store list", "no_space", "red")
	m.whileStopped(func() error { return nil })
	if !m.inMetric("no_space", "red") || !m.inMetric("no_space", "paused") {
		t.Error("the restart has ended a condition")
	}
	if c := m.see("no_space", "red"); c.Since != before.Since || !strings.Contains(c.Remedy, "keelson store set red --quota") {
		t.Errorf("got %+v after %+v", c, before)
	}
	m.wantShown("show red", "no_space", "Critical", "keelson store reclaim red"+socket)
	if out := m.wantWithheld("red"); !strings.Contains(out, "keelson reclaim") || strings.Contains(out, "paused") {
		t.Errorf("the customer's status:\n%s", out)
	}
	m.awaitUnloaded()
	m.follow(m.see("no_space", "red"), operating{way: 1, choices: []string{"SIZE", "100MB"}})
	if c := m.see("no_space", "paused"); !strings.HasPrefix(c.Command, "keelson store resume paused") || c.Plan[0].If == "" {
		t.Errorf("the suspended store has %+v", c)
	}
	m.run("delete paused")
	await.Until(t, "the end, without a client", func() bool { return !m.inMetric("no_space", "red") && !m.inMetric("no_space", "paused") })
}

func TestBuriedWritesOutlastUnload(t *testing.T) {
	t.Parallel()
	m := newMishap(t, 1, "--idle-time=50ms", "--data-dir=data")
	m.create("red")
	data, old := m.dataOf("red"), m.File("old")
	nodetest.AwaitBackup(t, m.folder("red"), m.mustPut(0, "red"))
	m.whileStopped(func() error { return os.CopyFS(old, os.DirFS(data)) })
	nodetest.AwaitBackup(t, m.folder("red"), m.mustPut(0, "red"))
	m.whileStopped(func() error { return errors.Join(os.RemoveAll(data), os.Rename(old, data)) })
	m.mustPut(0, "red")
	m.awaitIn("store list", "buried_writes", "red")
	m.awaitUnloaded()
	m.whileStopped(func() error { return nil })
	c := m.see("buried_writes", "red")
	if out := m.wantWithheld("red"); !strings.Contains(out, "buried_writes") {
		t.Errorf("the customer's status:\n%s", out)
	}
	m.awaitUnloaded()
	m.follow(c, m.accepting(c))
	m.seeEnd("buried_writes", "red")
}

func TestStoresThatCannotServe(t *testing.T) {
	operator.Demand(t, "damaged_entry")
	t.Parallel()
	m := newMishap(t, 1, "--data-dir=data")
	m.create("gone", "torn")
	data, torn := m.dataOf("gone"), m.dataOf("torn")
	for _, store := range []string{"gone", "torn"} {
		assert.OK(t, m.Save(store, m.CA.Client(store)))
		m.paste("keelson put k kept --dial-timeout=1m --command-timeout=1m" + m.as(store))
	}
	m.whileStopped(func() error {
		return errors.Join(os.Rename(data, m.File("away")), os.WriteFile(m.File("host0/data/catalog/torn.store"), []byte("torn"), 0o600))
	})
	m.wantRefused("gone")
	m.whileStopped(func() error { return nil })
	if c := m.see("store_failed", "gone"); !strings.Contains(c.Text, "data is missing") || c.Plan[0].If == "" {
		t.Errorf("the data is only moved, but the status has %+v", c)
	}
	assert.OK(t, os.Rename(m.File("away"), data))
	m.seeEnd("store_failed", "gone")
	m.awaitUnloaded()                                         // long before --idle-time
	m.findsOut(m.see("damaged_entry", "torn"), func() error { // the steps of the manual
		for _, line := range []string{
			"store delete torn --forget", "store create torn --client-name torn --suspended", "migrate --from dir:" + torn + " --to store:torn",
			"store resume torn", "store accept torn",
		} {
			m.paste("keelson " + line + socket)
		}
		return nil
	})
	m.seeEnd("damaged_entry", "torn")
	m.wantValue("gone", "kept")
	m.wantValue("torn", "kept")
}

func TestCertificatesAndAdvice(t *testing.T) {
	t.Parallel()
	m := &mishap{t: t, metrics: "http://" + ports.Address(t)}
	m.Site = Run(t, Options{Flags: []string{"--listen-metrics-urls=" + m.metrics}})
	m.create("red", "blue")
	m.mustPut(0, "red")
	m.mustPut(0, "blue")
	m.awaitIn("status", "no_backup", "")
	if out := m.run("list"); strings.Contains(out, "CONDITIONS") || !m.inMetric("no_backup", "") {
		t.Errorf("advice has added a column, or lacks its metric:\n%s", out)
	}
	ending := func(c *testcert.Cert) {
		c.NotBefore, c.NotAfter = time.Now().AddDate(-1, 0, 0), time.Now().AddDate(0, 0, 3)
	}
	const expiring = "certificate_expiring"
	assert.OK(t, m.Save("host", m.CA.Server("localhost", Loopback, ending)))
	m.see(expiring, "")
	m.wantWithheld("red")
	assert.OK(t, m.Save("host", m.CA.Server("localhost", Loopback)))
	m.seeEnd(expiring, "")

	assert.OK(t, errors.Join(m.Save("host0/old-ca", testcert.Root("old", ending)), m.Save("host0/new-blue-ca", testcert.Root("new")),
		m.Save("host0/old", m.CA.Server("red.test", ending)), m.Save("host0/new-red", m.CA.Server("red.test"))))
	m.run("set blue --client-ca old-ca.crt")
	m.run("set red --server-name red.test --server-cert-file old.crt --server-key-file old.key")
	if out, err := m.shell("keelson status --dial-timeout=1m" + m.as("admin")); err == nil || !strings.Contains(out, "store set blue --client-ca=new-blue-ca.crt --endpoints") {
		t.Errorf("with an administrator's certificate: %v\n%s", err, out)
	}
	for _, store := range []string{"red", "blue"} {
		m.cure(expiring, store, operating{})
	}
}

func TestDatabaseIsAway(t *testing.T) {
	t.Parallel()
	m := newMishap(t, 2)
	m.create("red")
	m.mustPut(0, "red")
	assert.OK(t, m.db.Primary.Stop(t.Context()))
	down := m.awaitIn("status", "storage_failing", "")
	m.awaitIn("top", "storage_failing", "")
	if !m.inMetric("storage_failing", "") || m.inMetric("no_leader", "red") {
		t.Error("the metric does not blame the host alone")
	}
	if !strings.Contains(down.Text, "cannot read its catalog") && !strings.Contains(down.Text, "has not returned") {
		t.Errorf("got %+v", down)
	}
	assert.OK(t, m.db.Primary.Restart(t.Context()))
	m.seeEnd("storage_failing", "")
	m.seeEnd("no_leader", "red")

	// A loaded store whose tables are gone refuses every request.
	m.mustPut(0, "red")
	schema := filepath.Base(m.dataOf("red"))
	_, err := m.db.Primary.Query(t.Context(), "ALTER SCHEMA "+schema+" RENAME TO away")
	assert.OK(t, err)
	m.see("no_leader", "red")
	_, err = m.db.Primary.Query(t.Context(), "ALTER SCHEMA away RENAME TO "+schema)
	assert.OK(t, err)
	m.seeEnd("no_leader", "red")
}

func TestConditionsOfTheBackup(t *testing.T) {
	operator.Demand(t, "backup_behind", "catalog_unsaved", "newer_catalog", "server_key_missing")
	t.Parallel()
	m := newMishap(t, 1, "--idle-time=50ms", "--data-dir=data")
	assert.OK(t, m.Save("host0/new-red", m.CA.Server("red.test")))
	m.run("create red --client-name red --server-name red.test --server-cert-file new-red.crt --server-key-file new-red.key")
	m.whileStopped(func() error { return nil })
	m.awaitUnloaded()
	await.Success(t, "a file in the place of the backups", func(context.Context) error {
		_ = os.Rename(m.backups, m.File("away"))
		return errors.Join(os.RemoveAll(m.backups), os.WriteFile(m.backups, nil, 0o600))
	})
	m.mustPut(0, "red")
	m.run("set red --quota 50MB")
	behind, unsaved := m.see("backup_behind", "red"), m.see("catalog_unsaved", "red")
	if !strings.Contains(unsaved.Text, "not a directory") {
		t.Errorf("the text lacks the error: %s", unsaved.Text)
	}
	repair := sync.OnceValue(func() error { return errors.Join(os.Remove(m.backups), os.Rename(m.File("away"), m.backups)) })
	m.whileStopped(func() error { // the host would retry only after a long pause
		m.findsOut(behind, repair)
		m.follow(unsaved, operating{hands: operator.Hands{remedy.ActionRun: func(remedy.Step, string) { assert.OK(t, repair()) }}}) // a look at the path
		return nil
	})
	nodetest.AwaitBackup(t, m.folder("red"), m.mustPut(0, "red"))
	m.seeEnd("backup_behind", "red")
	m.seeEnd("catalog_unsaved", "red")

	m.whileStopped(func() error { return os.RemoveAll(m.File("host0/data")) })
	for _, name := range []string{"newer_catalog", "server_key_missing"} {
		m.cure(name, "red", operating{})
	}
	m.wantValue("red", "k")
}
