package kine

import (
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

// TestContinuousBackupFollowsFile lets a host's tool change the data under a server with a continuous backup.
// The backup must follow: the server stays healthy, and a new machine restores the new data without an operator.
func TestContinuousBackupFollowsFile(t *testing.T) {
	t.Parallel()
	// The copy has /r/1. The store and the backup also have /r/2.
	for name, test := range map[string]struct {
		tool func(m *machine, copied statedb.File)
		want string
	}{
		"copy put back": {func(m *machine, copied statedb.File) { m.file.Overwrite(m.t, copied) }, "/r/1 /r/3"},
		// No store is left to show that the operator knows of /r/2. So the backup keeps that write until its loss is accepted.
		"k0s restore": {func(m *machine, copied statedb.File) {
			m.file.RemoveDirectory(m.t)
			m.file.Overwrite(m.t, copied)
			keelson := m.keelson()
			keelson.await("buried_writes")
			remedy := regexp.MustCompile(`keelson (backup accept [^"]*?)\. This loses`).FindStringSubmatch(keelson.Output())
			keelsonCommand(m.t, strings.Fields(remedy[1])...).exits(0, "")
			keelson.stop()
		}, "/r/1 /r/3"},
		"file removed":      {func(m *machine, _ statedb.File) { m.file.Remove(m.t) }, "/r/3"},
		"directory removed": {func(m *machine, _ statedb.File) { m.file.RemoveDirectory(m.t) }, "/r/1 /r/2 /r/3"},
		"kine writes":       {func(m *machine, _ statedb.File) { m.writeWithKine("/r/kine") }, "/r/1 /r/2 /r/3 /r/kine"},
		"kine only reads": {func(m *machine, _ statedb.File) {
			kine := m.kine()
			assert.Equal(m.t, names(m.t, kine.client()), "/r/1 /r/2")
			kine.stop()
		}, "/r/1 /r/2 /r/3"},
		"vCluster restore": {func(m *machine, _ statedb.File) { m.replaceAsVCluster() }, "/r/3"},
		"vCluster revert": {func(m *machine, _ statedb.File) {
			revert := m.replaceAsVCluster()
			keelson := m.keelson()
			place := strings.TrimPrefix(m.environ[0], "KEELSON_BACKUP_TO=")
			nt.AwaitBackup(m.t, place, etcdtest.Create(m.t, keelson.client(), "/r/half-restored", "v"))
			keelson.signal(syscall.SIGKILL)
			revert()
		}, "/r/1 /r/2 /r/3"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			place := t.TempDir()
			environ := []string{"KEELSON_BACKUP_TO=" + place, "KEELSON_BACKUP_CONTINUOUS=10ms", "KEELSON_RESTORE_IF_EMPTY=true"}
			backUp := func(m *machine, key string) *process {
				t.Helper()
				keelson := m.keelson()
				nt.AwaitBackup(t, place, etcdtest.Create(t, keelson.client(), key, "v"))
				keelsonCommand(t, "backup", "verify", "--from="+place, "--endpoints="+keelson.socket, "--max-lag=30s").exits(0, "")
				keelson.awaitHealthy()
				return keelson
			}
			m := newMachine(t, environ...)
			backUp(m, "/r/1").stop()
			copied := m.file.AwaitCopy(t, statedb.VacuumInto, 0)
			backUp(m, "/r/2").stop()

			test.tool(m, copied)
			keelson := backUp(m, "/r/3")
			assert.Equal(t, names(t, keelson.client()), test.want)
			want := records(t, keelson.client())
			keelson.signal(syscall.SIGKILL)

			assert.Equal(t, records(t, backUp(newMachine(t, environ...), "/new").client()), want)
		})
	}
}

// replaceAsVCluster does the first part of vCluster's restore, and returns its way back.
func (m *machine) replaceAsVCluster() (revert func()) {
	_, revert = m.file.ReplaceAsVCluster(m.t, func() {
		first := m.keelson()
		first.await(ready)
		first.signal(syscall.SIGKILL)
	})
	return revert
}
