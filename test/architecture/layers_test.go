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
	helperLayer: {"internal/base", "internal/kube", "internal/protocol", "internal/testing", "internal/backup/agekeys", "embed/kine/tls", "embed/kine/drivers"},
	storageLayer: {
		"drivers", "etcdfile", "backup", "internal/backup/destination", "internal/backup/standing", "internal/damage", "internal/lineage",
		"internal/node/datadir", "internal/node/datastore/pgclient",
	},
	engineLayer: {"sqllog", "watch", "compact"},
	serviceLayer: {
		"server/", "internal/etcdclient", "internal/status", "internal/node/fair", "internal/move/cutover",
		"internal/node/budget", "internal/node/datastore", "internal/node/locks", "internal/node/origin", "internal/node/quota",
		"internal/node/start", "internal/node/token", "internal/node/tracing",
		"internal/cluster/equals/loss", "internal/cluster/oldcopy", "internal/cluster/pki", "internal/cluster/selfmanage",
		"internal/cluster/sharedsettings", "internal/cluster/trust",
	},
	pastLayer: {"internal/backup", "internal/damage/heal", "internal/damage/repair"},
	serverLayer: {
		"internal/node", "internal/cluster", "internal/host", "internal/move/standby",
		"internal/backup/backups", "internal/backup/timemachine", "internal/damage/healing", "internal/lineage/raise",
	},
	frontLayer:   {"internal/move/kine"},
	toolLayer:    {"migrate", "embed", "embed/kine/drivers/sqlite"},
	commandLayer: {"internal/cli"},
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
