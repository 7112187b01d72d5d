package architecture

import (
	"os"
	"path"
	"strings"
	"testing"
)

// The layers, from the bottom up. A package may import its own layer and those below it.
const (
	helperLayer = iota
	storageLayer
	engineLayer
	serviceLayer
	pastLayer
	serverLayer
	frontLayer
	toolLayer
	commandLayer
	programLayer
)

// layers lists the folders of each layer. A feature has packages in several layers, so the longest folder counts.
// The two folders of embed in the lowest layer have only types and defaults. They cannot move, because their import paths are released.
var layers = [][]string{
	helperLayer: {"internal/base", "internal/kube", "internal/protocol", "internal/testing", "internal/base/agekeys", "embed/kine/tls", "embed/kine/drivers"},
	storageLayer: {
		"drivers", "etcdfile", "backup", "internal/destination", "internal/backup/standing", "drivers/damage", "internal/lineage",
		"drivers/datadir", "drivers/postgres/pgclient",
	},
	engineLayer: {"sqllog", "watch", "compact"},
	serviceLayer: {
		"server/", "internal/etcdclient", "internal/status", "server/budget", "internal/standby/cutover",
		"server/budget", "server/datastore", "server/etcdv3", "server/usage", "server/quota",
		"server/start", "server/token", "server/tracing",
		"internal/cluster/equals/loss", "internal/cluster/oldcopy", "internal/cluster/pki", "server/selfmanage",
		"server/config", "internal/cluster/trust",
	},
	pastLayer: {"internal/backup", "internal/damage/heal", "internal/damage/repair"},
	serverLayer: {
		"internal/node", "internal/cluster", "internal/host", "internal/standby",
		"internal/backup/backups", "cmd/cli/datacmd", "internal/damage/heal", "server/store",
	},
	frontLayer:   {"internal/move/kine"},
	toolLayer:    {"migrate", "embed", "embed/kine/drivers/sqlite"},
	commandLayer: {"cmd/cli"},
	programLayer: {"cmd"},
}

// layerOf returns the layer of the longest folder that holds pkg, or -1. A folder that ends in a slash stands only for its subfolders.
func layerOf(pkg string) int {
	layer, longest := -1, 0
	for i, folders := range layers {
		for _, folder := range folders {
			if (pkg == folder || strings.HasPrefix(pkg, strings.TrimSuffix(folder, "/")+"/")) && len(folder) > longest {
				layer, longest = i, len(folder)
			}
		}
	}
	return layer
}

// ARCHITECTURE.md leads to the entry point of each feature, and that names each of the feature's packages.
func TestEachFeatureHasAnEntryPoint(t *testing.T) {
	read := func(name string) string {
		text, _ := os.ReadFile("../../" + name) // a missing page names nothing
		return string(text)
	}
	listedBy := map[string]string{"etcdclient": "cli", "kube": "base", "testing": "base"}
	seen := map[string]bool{}
	eachFile(t, func(file, _ string) {
		pkg, internal := strings.CutPrefix(path.Dir(file), "internal/")
		feature, name, isSub := strings.Cut(pkg, "/")
		if !internal || seen[pkg] || feature == "protocol" || feature == "cli" && strings.HasSuffix(name, "cmd") {
			return
		}
		seen[pkg] = true
		if other := listedBy[feature]; other != "" {
			feature, name = other, "/internal/"+pkg
		} else if !isSub {
			name = feature
		}
		page := "internal/" + feature + "/README.md"
		if !strings.Contains(read("ARCHITECTURE.md"), "("+page+")") {
			t.Errorf("ARCHITECTURE.md has no link to %s", page)
		}
		if !strings.Contains(read(page), "| `"+name+"` |") {
			t.Errorf("%s has no row for %s", page, name)
		}
	}, ".go")
}
