package architecture

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
)

// TestEmbedDependencies checks that package embed does not link packages that only the command needs.
func TestEmbedDependencies(t *testing.T) {
	out, err := exec.Command("go", "list", "-deps", module+"embed/...").Output()
	packages := strings.Fields(string(out))
	if err != nil || !slices.Contains(packages, module+"server/store") {
		t.Fatalf("go list returned %d packages, error %v; want a list with package store", len(packages), err)
	}
	for _, name := range []string{"github.com/go-sql-driver/mysql", module + "migrate"} {
		if slices.Contains(packages, name) {
			t.Errorf("embed links %s", name)
		}
	}
}

// The code that works on stopped stores must not need a server.
func TestOfflineDependencies(t *testing.T) {
	out, err := exec.Command("go", "list", "-deps", module+"migrate", module+"internal/kine/takeover").Output()
	packages := strings.Fields(string(out))
	if err != nil || !slices.Contains(packages, module+"server/datastore") {
		t.Fatalf("go list returned %d packages, error %v; want a list with package datastore", len(packages), err)
	}
	for _, name := range packages {
		if layerOf(strings.TrimPrefix(name, module)) == serverLayer {
			t.Errorf("they link %s", name)
		}
	}
}

// The process attaches the features to a store. The store must not link one, not even through another package.
func TestStoreKnowsNoFeature(t *testing.T) {
	const store = "server/store"
	out, err := exec.Command("go", "list", "-deps", module+store).Output()
	packages := strings.Fields(string(out))
	if err != nil || !slices.Contains(packages, module+"sqllog") {
		t.Fatalf("go list returned %d packages, error %v; want a list with package sqllog", len(packages), err)
	}
	features := []string{"backup", "internal/backup", "internal/cluster/pki", "internal/cluster/trust", "internal/damage/heal", "internal/etcdclient", "internal/move"}
	for _, name := range packages {
		pkg, own := strings.CutPrefix(name, module)
		isFeature := within(pkg, features) || layerOf(pkg) >= pastLayer && pkg != store && pkg != "server/store"
		if own && isFeature {
			t.Errorf("the store links %s: let the process pass in a store.Attachment", pkg)
		}
	}
}

// If any reachable function looks up methods by reflection, the linker keeps all exported methods. That adds about 6 MB to the binary.
// After make build, this test only links.
func TestLinkerRemovesUnusedMethods(t *testing.T) {
	slow.Test(t)
	tags, err := os.ReadFile("../../cmd/keelson/build-tags")
	if err != nil {
		t.Fatal(err)
	}
	out, err := exec.CommandContext(t.Context(), "go", "build", "-tags", strings.TrimSpace(string(tags)),
		"-ldflags=-s -dumpdep", "-o", os.DevNull, module+"cmd/keelson").CombinedOutput()
	if err != nil || !strings.Contains(string(out), " -> main.main\n") {
		t.Fatalf("go build returned the error %v; want the linker's list of symbols. The output ends with:\n%s", err, out[max(0, len(out)-2000):])
	}
	if chain := reflectionChain(string(out)); chain != nil {
		t.Errorf("the linker keeps all exported methods, because this function looks up methods by reflection:\n%s",
			strings.Join(chain, "\n\treached from "))
	}
}

// reflectionChain returns the first symbol that the linker marks as ReflectMethod, and the symbols that lead to it, or nil.
// Each line of dump has the form "user -> symbol". Marks in angle brackets may follow either name.
func reflectionChain(dump string) (chain []string) {
	before, _, found := strings.Cut(dump, " <ReflectMethod>")
	if !found {
		return nil
	}
	userOf, last := map[string]string{}, ""
	for line := range strings.Lines(regexp.MustCompile(` <\w+>`).ReplaceAllString(before, "")) {
		user, symbol, _ := strings.Cut(strings.TrimSpace(line), " -> ")
		if userOf[symbol] == "" {
			userOf[symbol] = user
		}
		last = symbol
	}
	for symbol := last; symbol != "" && !slices.Contains(chain, symbol); symbol = userOf[symbol] {
		chain = append(chain, symbol)
	}
	return chain
}
