package architecture

import (
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// TestEmbedDependencies checks that package embed does not link packages that only the command needs.
func TestEmbedDependencies(t *testing.T) {
	out, err := exec.Command("go", "list", "-deps", module+"embed/...").Output()
	packages := strings.Fields(string(out))
	if err != nil || !slices.Contains(packages, module+"internal/node/store") {
		t.Fatalf("go list returned %d packages, error %v; want a list with package store", len(packages), err)
	}
	for _, name := range []string{"github.com/go-sql-driver/mysql", module + "migrate", module + "server/restore"} {
		if slices.Contains(packages, name) {
			t.Errorf("embed links %s", name)
		}
	}
}

// The code that works on stopped stores must not need a server.
func TestOfflineDependencies(t *testing.T) {
	out, err := exec.Command("go", "list", "-deps", module+"migrate", module+"server/restore", module+"internal/kine/takeover").Output()
	packages := strings.Fields(string(out))
	if err != nil || !slices.Contains(packages, module+"internal/datastore") {
		t.Fatalf("go list returned %d packages, error %v; want a list with package datastore", len(packages), err)
	}
	for _, name := range packages {
		if layerOf(strings.TrimPrefix(name, module)) == layerOf("internal/node") {
			t.Errorf("they link %s", name)
		}
	}
}
