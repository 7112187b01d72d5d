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
	for _, name := range []string{"github.com/go-sql-driver/mysql", module + "internal/migrate"} {
		if slices.Contains(packages, name) {
			t.Errorf("embed links %s", name)
		}
	}
}

// linked returns the project's packages that some packages link, also through others. One of them must be there.
func linked(t *testing.T, expected string, packages ...string) (own []string) {
	cmd := exec.Command("go", append([]string{"list", "-deps"}, packages...)...)
	cmd.Dir = "../.."
	out, err := cmd.Output()
	for name := range strings.FieldsSeq(string(out)) {
		if pkg, ok := strings.CutPrefix(name, module); ok {
			own = append(own, pkg)
		}
	}
	if err != nil || !slices.Contains(own, expected) {
		t.Fatalf("go list returned %v, error %v; want a list with %s", own, err, expected)
	}
	return own
}

// The code that works on stopped stores must not need a server.
func TestOfflineDependencies(t *testing.T) {
	for _, pkg := range linked(t, "server/datastore", "./internal/migrate", "./internal/kine/takeover") {
		if pkg == wiring || within(pkg, "server/store", "server/etcdv3") {
			t.Errorf("they link %s", pkg)
		}
	}
}

// Package server attaches the features to a store. The store links none of them, and nothing that only they or the process need.
// The list has what the store may link, so a new package is refused until somebody decides.
func TestStoreKnowsNoFeature(t *testing.T) {
	may := strings.Fields(`internal/base internal/etcdfile internal/kube internal/lineage internal/protocol
		drivers/damage drivers/datadir sqllog compact watch
		server/store server/settings server/etcdv3 server/budget server/history server/membership server/metrics server/quota server/snapshot
		server/token server/usage server/condition server/health server/remedy`)
	for _, pkg := range linked(t, "sqllog", "./server/store") {
		if pkg != "drivers" && !within(pkg, may...) {
			t.Errorf("the store links %s: let package server pass in a store.Attachment", pkg)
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
