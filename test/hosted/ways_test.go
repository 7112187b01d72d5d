package hosted

import (
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// This file follows the further ways of a host's plans, which restore or delete a store.

// takes follows the way whose "if" has the words, and waits for the end of the condition.
func (m *mishap) takes(name, store, words string, choices ...string) {
	m.t.Helper()
	c := m.see(name, store)
	way := slices.IndexFunc(c.Plan, func(w remedy.Way) bool { return strings.Contains(w.If, words) })
	if way < 0 {
		m.t.Fatalf("no way is for the case that %s: %v", words, c.Plan)
	}
	m.follow(c, operating{way: way, choices: choices})
	m.seeEnd(name, store)
}

// setValue writes the key "k", and waits until the backup has it.
func (m *mishap) setValue(store, value string) {
	m.t.Helper()
	assert.OK(m.t, m.Save(store, m.CA.Client(store)))
	revision := m.mustPut(0, store)
	m.paste("keelson put k " + value + " --dial-timeout=1m --command-timeout=1m" + m.as(store))
	nodetest.AwaitBackup(m.t, m.folder(store), revision+1)
}

// awaitSaved waits until the backup has each change of the catalog.
func (m *mishap) awaitSaved() {
	m.t.Helper()
	await.Until(m.t, "a well host", func() bool {
		all, err := m.view("status")
		return err == nil && !slices.ContainsFunc(all, func(c shownCondition) bool { return c.Name == "catalog_unsaved" })
	})
}

func TestLostStoreIsRestored(t *testing.T) {
	operator.Demand(t, "store_failed")
	t.Parallel()
	m := newMishap(t, 1, "--data-dir=data")
	m.create("gone", "running")
	m.setValue("gone", "kept")
	m.setValue("running", "kept")
	data := m.dataOf("gone")
	m.whileStopped(func() error { return os.RemoveAll(data) })
	m.wantRefused("gone")
	m.takes("store_failed", "gone", "the data is lost or damaged")
	m.wantValue("gone", "kept")

	conn, err := m.Dial(0, m.CA.Client("running")) // the store stays loaded
	assert.OK(t, err)
	defer conn.Close()
	m.wantValue("running", "kept")
	assert.OK(t, os.RemoveAll(m.dataOf("running")))
	m.takes("storage_failing", "running", "the data is gone")
	m.wantValue("running", "kept")
}

func TestHostedBuriedWritesAreRestored(t *testing.T) {
	t.Parallel()
	m := newMishap(t, 1, "--data-dir=data")
	m.create("red")
	m.setValue("red", "first")
	data, old := m.dataOf("red"), m.File("old")
	m.whileStopped(func() error { return os.CopyFS(old, os.DirFS(data)) })
	m.setValue("red", "buried")
	m.whileStopped(func() error { return errors.Join(os.RemoveAll(data), os.Rename(old, data)) })
	m.mustPut(0, "red")
	m.takes("buried_writes", "red", "you need the buried writes")
	m.wantValue("red", "buried")
}

// The host goes back to a copy of its data directory. Each store is named after what has happened since, and what the provider wants.
func TestWaysOfNewerCatalog(t *testing.T) {
	t.Parallel()
	m := newMishap(t, 1, "--data-dir=data")
	purged := []string{"purged-keep", "purged-drop", "replaced-keep", "replaced-drop"}
	m.create(purged...)
	for _, store := range purged {
		m.setValue(store, "old")
	}
	data, old := m.File("host0/data"), m.File("old")
	m.whileStopped(func() error { return os.CopyFS(old, os.DirFS(data)) })
	for _, store := range purged {
		m.paste("keelson store delete " + store + " --purge" + socket)
	}
	for _, store := range []string{"replaced-keep", "replaced-drop", "created"} {
		m.create(store)
		m.setValue(store, "new")
	}
	m.awaitSaved()
	m.whileStopped(func() error { return errors.Join(os.RemoveAll(data), os.Rename(old, data)) })

	m.takes("newer_catalog", "created", "you no longer need that store")
	m.takes("newer_catalog", "purged-keep", "you still need the store")
	m.takes("newer_catalog", "purged-drop", "you do not need it")
	m.takes("newer_catalog", "replaced-keep", "the host's store is the right one")
	m.takes("newer_catalog", "replaced-drop", "the backup's store is the right one")
	m.wantValue("purged-keep", "old")
	m.wantValue("replaced-keep", "old")
	m.wantValue("replaced-drop", "new")
	if list := m.run("list"); strings.Contains(list, "created") || strings.Contains(list, "purged-drop") {
		t.Errorf("a discarded store is left:\n%s", list)
	}
}
