package setupcmd_test

import (
	"strings"
	"testing"
)

// After "k0s reset" an operator repeats the recipe for a new cluster, and Keelson still has the old cluster's keys.
func TestInitSaysThatTheStoreHasKeys(t *testing.T) {
	t.Parallel()
	m := withPackage(t, "a")
	wantNoNote := func() {
		t.Helper()
		if got := m.init().want(t, 0, "All is well"); strings.Contains(got.stdout+got.stderr, "not new") {
			t.Errorf("the store is empty, but got %+v", got)
		}
	}
	wantNoNote()
	m.client("put", "/registry/secrets/default/a", "old")
	m.client("put", "/registry/secrets/default/b", "old")
	m.init().want(t, 0, "it already has 2 keys", "systemd.md#begin-again-with-an-empty-store")
	m.init("--dry-run").want(t, 0, "keeps any keys")
	m.client("del", "--prefix", "/registry/")
	wantNoNote()
}

// With --dir the command asks no server, so it cannot count the keys.
func TestInitInDirSaysThatTheStoreIsOld(t *testing.T) {
	t.Parallel()
	m := inDir(t, "a")
	if got := m.init().want(t, 0); strings.Contains(got.stdout+got.stderr, "not new") {
		t.Errorf("the first run: %+v", got)
	}
	m.init().want(t, 0, "keeps any keys")
}
