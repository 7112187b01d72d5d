package kine

import (
	"os"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

// TestCopyIsBackup copies the file of a running server. It restores the copy beside the store, and after the reset of k0s.
func TestCopyIsBackup(t *testing.T) {
	t.Parallel()
	// end is how the server ends before the copy is put back.
	with := func(tool statedb.Tool, end syscall.Signal) func(*testing.T) {
		return func(t *testing.T) {
			m := newMachine(t)
			m.writeWithKine("/r/kine")
			keelson := m.keelson()
			c := keelson.client()
			write(t, c)
			copied := m.file.AwaitCopy(t, tool, writeTogether(t, c))
			want := records(t, c)
			change(t, c, clientv3.OpDelete("/r/kine"))
			seen := etcdtest.Create(t, c, "/r/later", "v")
			keelson.stop() // updates the file. Until then the copy equals the file, and putting it back would change nothing
			keelson = m.keelson()
			keelson.await(ready)
			keelson.signal(end)

			m.file.Overwrite(t, copied)
			keelson = m.keelson()
			assert.Equal(t, records(t, keelson.client()), want)
			wantCompacted(t, keelson.client(), seen)
			keelson.awaitHealthy()
			m.wantSetAside(keelson, "/r/later")
			keelson.stop()

			m.file.RemoveDirectory(t)
			m.file.Overwrite(t, copied)
			keelson = m.keelson()
			assert.Equal(t, records(t, keelson.client()), want)
			wantCompacted(t, keelson.client(), seen)
			want = values(t, keelson.client())
			keelson.stop()
			assert.Equal(t, values(t, m.kine().client()), want)
		}
	}
	nt.Together(t, map[string]func(*testing.T){
		"VACUUM INTO": with(statedb.VacuumInto, syscall.SIGTERM),
		"backup API":  with(statedb.BackupAPI, syscall.SIGKILL),
		"plain copy":  with(statedb.Copy, syscall.SIGKILL),
	})
}

// wantSetAside checks that the server has named the store that it has set aside, and that this store still has a key.
func (m *machine) wantSetAside(keelson *process, key string) {
	t := m.t
	t.Helper()
	stores := m.storesSetAside()
	if len(stores) != 1 {
		t.Fatalf("the stores that are set aside are %q, want one", stores)
	}
	keelson.await(stores[0])
	other := newMachine(t)
	assert.OK(t, os.CopyFS(string(other.file)+".keelson", os.DirFS(stores[0])))
	other.command("accept").exits(0, "")
	assert.Equal(t, etcdtest.Get(t, other.keelson().client(), key), "v")
}

func TestRemovedFileIsReset(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	keelson := m.keelson()
	etcdtest.Create(t, keelson.client(), "/r/old", "v")
	keelson.stop()

	m.file.Remove(t)
	keelson = m.keelson()
	etcdtest.Create(t, keelson.client(), "/r/new", "v")
	assert.Equal(t, names(t, keelson.client()), "/r/new")
	m.wantSetAside(keelson, "/r/old")
	keelson.stop()

	m.file.RemoveDirectory(t)
	assert.Equal(t, names(t, m.keelson().client()), "")
}

// TestVClusterRestore follows vCluster's restore, and then its way back after a failure.
func TestVClusterRestore(t *testing.T) {
	t.Parallel()
	whenReady := func(_ *machine, p *process) { p.await(ready) }
	whenFileExists := func(m *machine, _ *process) { await.Until(m.t, "the new file", m.file.Exists) }
	onKeelson := func(m *machine) *process { return m.keelson() }
	for name, test := range map[string]struct {
		before func(*machine) *process
		// await returns when vCluster kills its first server. vCluster looks for the file once a second, so that may be any moment.
		await func(*machine, *process)
	}{
		"killed when ready":           {onKeelson, whenReady},
		"killed when the file exists": {onKeelson, whenFileExists},
		"first start of Keelson":      {(*machine).kine, whenReady}, // only SQLITE_SEQUENCE has the old revision
	} {
		t.Run(name, func(t *testing.T) {
			m := newMachine(t)
			server := test.before(m)
			_, seen := write(t, server.client())
			old := values(t, server.client())
			server.stop()

			set, revert := m.file.ReplaceAsVCluster(t, func() {
				first := m.keelson()
				test.await(m, first)
				first.signal(syscall.SIGKILL)
			})
			wantAbove(t, set, seen+999)
			server = m.keelson()
			c := server.client()
			wantAbove(t, etcdtest.Create(t, c, "/r/a", "v"), set)
			_, err := c.Compact(await.Context(t), etcdtest.Create(t, c, "/r/b", "v"))
			assert.OK(t, err)
			server.signal(syscall.SIGKILL)

			server = m.keelson()
			assert.Equal(t, names(t, server.client()), "/r/a /r/b")
			wantCompacted(t, server.client(), seen)
			server.awaitHealthy()
			server.signal(syscall.SIGKILL)

			revert()
			server = m.keelson()
			assert.Equal(t, values(t, server.client()), old)
			server.awaitHealthy()
		})
	}
}

// TestReaderHoldsFile keeps one read transaction open through updates, a crash and a rollback, as Litestream does.
func TestReaderHoldsFile(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	m.args[0] = strings.Replace(m.args[0], "_busy_timeout=30000", "_busy_timeout=1000", 1) // kine's start waits that long for the reader
	keelson := m.keelson()
	c := keelson.client()
	stopReader := m.file.Follow(t)
	_, current := write(t, c)
	copied := m.file.AwaitCopy(t, statedb.BackupAPI, current)
	assert.Equal(t, records(t, machineWith(t, copied).keelson().client()), records(t, c))
	keelson.awaitHealthy()
	writeTogether(t, c)
	want, wantValues := records(t, c), values(t, c)
	keelson.signal(syscall.SIGKILL)

	keelson = m.keelson()
	assert.Equal(t, records(t, keelson.client()), want)
	keelson.stop()
	kine := m.kine()
	assert.Equal(t, values(t, kine.client()), wantValues)
	etcdtest.Create(t, kine.client(), "/r/kine", "v")
	wantValues = values(t, kine.client())
	kine.stop()

	stopReader() // a takeover cannot tell a reader from a running kine
	assert.Equal(t, values(t, m.keelson().client()), wantValues)
}

func TestFileTurnedOff(t *testing.T) {
	t.Parallel()
	const secret = "a value that only the store may have"
	m := newMachine(t)
	keelson := m.keelson()
	etcdtest.Create(t, keelson.client(), "/r/before", secret)
	keelson.stop()
	hasSecret := func() bool { return strings.Contains(string(read(t, string(m.file))), secret) }
	assert.Equal(t, hasSecret(), true)

	m.environ = []string{"KEELSON_KINE_FILE=off"}
	keelson = m.keelson()
	keelson.await(ready)
	copied := m.file.AwaitCopy(t, statedb.VacuumInto, 0)
	etcdtest.Create(t, keelson.client(), "/r/off", secret)
	keelson.awaitHealthy()
	keelson.stop()
	assert.Equal(t, hasSecret(), false)
	m.wantKineRefused()
	machineWith(t, copied).keelson().exits(1, "Restore the store from a backup")

	m.file.Overwrite(t, copied)
	m.keelson().exits(1, "putting it back restores nothing")
	m.command("accept").exits(0, "")

	m.environ = nil
	keelson = m.keelson()
	keelson.await(ready)
	keelson.stop()
	assert.Equal(t, names(t, m.kine().client()), "/r/before /r/off")
}

// TestRelaxedSync checks that events reach the file when they reach the store's disk: late, or at a clean stop.
func TestRelaxedSync(t *testing.T) {
	t.Parallel()
	const event = "/registry/events/default/e"
	m := newMachine(t)
	start := func() *process { return m.keelson("--sync=relaxed", "--sync-interval=10m") }
	keelson := start()
	c := keelson.client()
	strict := etcdtest.Create(t, c, "/r/strict", "v")
	etcdtest.Create(t, c, event, "lost")
	restored := machineWith(t, m.file.AwaitCopy(t, statedb.VacuumInto, strict)).keelson().client()
	assert.Equal(t, names(t, restored), "/r/strict")
	assert.Equal(t, etcdtest.Get(t, restored, event), "")
	keelson.signal(syscall.SIGKILL)

	keelson = start()
	assert.Equal(t, names(t, keelson.client()), "/r/strict")
	assert.Equal(t, len(m.storesSetAside()), 0)
	etcdtest.Create(t, keelson.client(), event, "kept")
	keelson.stop()
	assert.Equal(t, etcdtest.Get(t, m.kine().client(), event), "kept")
}
