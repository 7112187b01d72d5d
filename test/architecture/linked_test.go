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
	if err != nil || !slices.Contains(packages, module+"server") {
		t.Fatalf("go list returned %d packages, error %v; want a list with package server", len(packages), err)
	}
	for _, name := range []string{"github.com/go-sql-driver/mysql", module + "migrate", module + "server/restore"} {
		if slices.Contains(packages, name) {
			t.Errorf("embed links %s", name)
		}
	}
}
