package hosted

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

// awaitPromises waits for the states of a store's four promises.
func (m *mishap) awaitPromises(store, want string) {
	m.t.Helper()
	await.Success(m.t, "the promises of "+store, func(context.Context) error {
		out, _ := m.shell("keelson status -w json" + socket) // the exit code depends on the other stores
		var v struct {
			Promises map[string][]struct{ State string }
		}
		if err := json.Unmarshal([]byte(out), &v); err != nil || !strings.HasSuffix(fmt.Sprint(v.Promises[store]), want+"]") {
			return fmt.Errorf("want %s in %s", want, out)
		}
		return nil
	})
}

func TestPromisesOfIdleStores(t *testing.T) {
	t.Parallel()
	m := newMishap(t, 1, "--idle-time=50ms", "--data-dir=data")
	m.create("red")
	nodetest.AwaitBackup(t, m.folder("red"), m.mustPut(0, "red"))
	last := m.mustPut(0, "red")
	m.awaitUnloaded()
	const idle = "{not_shown} {not_shown} {not_set_up} {kept}"
	m.awaitPromises("red", idle)

	// Only the backed-up marker shows that the end of the chain is missing. The status has it uploaded again.
	logs, err := filepath.Glob(m.folder("red") + "/continuous/v1/*/*/log-*")
	if assert.OK(t, err); len(logs) == 0 {
		t.Fatal("the backup has no log objects")
	}
	for _, path := range logs {
		assert.OK(t, os.Remove(path))
	}
	m.awaitPromises("red", "")
	nodetest.AwaitBackup(t, m.folder("red"), last)

	m.awaitUnloaded()
	assert.OK(t, os.RemoveAll(m.folder("red")+"/continuous"))
	m.awaitPromises("red", "{broken}")
	m.awaitUnloaded()
	lost := m.see("backup_lost", "red")
	if out := m.wantWithheld("red"); !strings.Contains(out, "backup_lost") {
		t.Errorf("the customer's status:\n%s", out)
	}
	m.follow(lost, m.accepting(lost))
	m.seeEnd("backup_lost", "red")
	m.awaitPromises("red", "{kept}")
}
