package hosted

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
)

func TestFailedSnapshotOutlastsUnload(t *testing.T) {
	t.Parallel()
	place := t.TempDir()
	m := newBare(t, "--backup-schedule=@every 1h", "--backup-to="+place)
	m.backups = place
	m.create("red")
	folder := m.folder("red")
	m.whileStopped(func() error { return errors.Join(os.RemoveAll(folder), os.WriteFile(folder, nil, 0o600)) })
	leave := m.stay("red")
	m.awaitIn("status", "backup_failing", "red")
	leave()
	m.awaitUnloaded()
	m.whileStopped(func() error { return nil })
	m.see("backup_failing", "red")
	m.awaitUnloaded()
	assert.OK(t, os.Remove(folder))
	m.seeEnd("backup_failing", "red")
	if made, _ := os.ReadDir(folder); len(made) == 0 {
		t.Error("the condition has ended without a backup")
	}
	m.awaitUnloaded()
}

// stay keeps a store loaded.
func (m *mishap) stay(store string) (leave func()) {
	conn, err := m.Dial(0, m.CA.Client(store))
	assert.OK(m.t, err)
	conn.Connect()
	return func() { assert.OK(m.t, conn.Close()) }
}

// The test writes the finding itself, because the condition needs a quarter of an hour.
func TestNoCompactionLastsUntilCompaction(t *testing.T) {
	t.Parallel()
	m := newBare(t, "--quota-backend-bytes=2000000")
	m.create("red")
	conn, err := m.Dial(0, m.CA.Client("red"))
	assert.OK(t, err)
	revision := m.mustPut(0, "red")
	_, err = pb.NewKVClient(conn).Compact(t.Context(), &pb.CompactionRequest{Revision: revision})
	assert.OK(t, errors.Join(err, conn.Close()))
	m.fill("red")
	finding := fmt.Appendf(nil, `{%q: {"compacted": %d, "conditions": [{"name": "no_compaction"}]}}`, filepath.Base(m.dataOf("red")), revision)
	m.whileStopped(func() error { return os.WriteFile(m.File("host0/data/conditions-v1.json"), finding, 0o600) })
	m.customersView("red", "no_compaction", "space of old versions")
	m.awaitUnloaded()
	m.cure("no_compaction", "red", operating{})
}

func TestRivalOutlastsIdleTimeAndRestart(t *testing.T) {
	t.Parallel()
	place := t.TempDir()
	flags := []string{"--backup-continuous=100ms", "--backup-to=" + place}
	m, rival := newBare(t, flags...), newBare(t, flags...)
	m.backups = place
	m.create("red")
	nodetest.AwaitBackup(t, m.folder("red"), m.mustPut(0, "red"))
	m.whileStopped(func() error {
		data := rival.File("host0/data")
		rival.whileStopped(func() error { return errors.Join(os.RemoveAll(data), os.CopyFS(data, os.DirFS(m.File("host0/data")))) })
		return nil
	})
	defer rival.stay("red")()
	await.Until(t, "the rival", func() bool {
		m.mustPut(0, "red")
		rival.mustPut(0, "red")
		return m.inMetric("backup_rival", "red")
	})
	m.whileStopped(func() error { return nil })
	m.see("backup_rival", "red")
	assert.OK(t, rival.Hosts[0].Stop())
	await.Until(t, "the end, without a client", func() bool { return !m.inMetric("backup_rival", "red") })
	m.awaitUnloaded()
}

func TestOnlyCopyStaysLoaded(t *testing.T) {
	t.Parallel()
	m := newBare(t)
	red := m.customer("red")
	conn, err := m.Dial(0, m.CA.Client("red"))
	assert.OK(t, err)
	_, err = pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: []byte("kept")})
	assert.OK(t, errors.Join(err, os.RemoveAll(m.dataOf("red"))))
	m.awaitIn("status", "storage_failing", "red")
	assert.OK(t, conn.Close())
	customer := func(step remedy.Step, _ string) { m.paste(step.Words.String() + red) }
	m.cure("storage_failing", "red", operating{way: 1, hands: operator.Hands{remedy.ActionTell: customer}})
	m.paste("keelson get k" + red + " | grep kept")
}
