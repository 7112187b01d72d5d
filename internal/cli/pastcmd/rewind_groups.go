package pastcmd

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/rewind"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/kube/keyspace"
)

// maxGroupRows is the length of a table of the summary. One more row adds up the smaller groups.
const maxGroupRows = 20

// rewindGroups counts the actions of a plan for the summary. It groups the keys of Kubernetes by resource and by namespace.
// It groups other keys by the next part of their path.
type rewindGroups struct {
	prefix, registry                string
	resources, namespaces, prefixes groupTable
}

type groupTable map[string]*rewind.Counts

func newRewindGroups(keys history.Keys) *rewindGroups {
	g := &rewindGroups{prefix: keys.Prefix, registry: keyspace.Registry, resources: groupTable{}, namespaces: groupTable{}, prefixes: groupTable{}}
	if keys.Namespace != "" {
		g.registry = keys.Prefix
	}
	return g
}

func (g *rewindGroups) add(key string, action rewind.Action) {
	if rest, ok := strings.CutPrefix(key, g.registry); ok {
		resource, namespace := keyspace.Place(rest)
		g.resources.add(resource, action)
		g.namespaces.add(cmp.Or(namespace, "(none)"), action)
		return
	}
	rest := strings.TrimLeft(key[min(len(g.prefix), len(key)):], "/")
	if part, _, ok := strings.Cut(rest, "/"); ok {
		rest = rest[len(part)+1:]
	}
	g.prefixes.add(key[:len(key)-len(rest)], action)
}

func (t groupTable) add(name string, action rewind.Action) {
	if t[name] == nil {
		t[strings.Clone(name)] = new(rewind.Counts)
	}
	t[name].Add(action)
}

func (g *rewindGroups) String() string {
	return g.resources.text("RESOURCE") + g.namespaces.text("NAMESPACE") + g.prefixes.text("PREFIX")
}

// text returns the table after an empty line, with the largest group first.
func (t groupTable) text(title string) string {
	if len(t) == 0 {
		return ""
	}
	total := func(n *rewind.Counts) int { return n.Created + n.Changed + n.Deleted + n.LeftAlone }
	names := slices.SortedFunc(maps.Keys(t), func(a, b string) int { return cmp.Or(total(t[b])-total(t[a]), cmp.Compare(a, b)) })
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintf(w, "\nCREATED AGAIN\tCHANGED BACK\tDELETED\tLEFT ALONE\t  %s\n", title)
	row := func(n *rewind.Counts, name string) {
		fmt.Fprintf(w, "%d\t%d\t%d\t%d\t  %s\n", n.Created, n.Changed, n.Deleted, n.LeftAlone, name)
	}
	var rest rewind.Counts
	for i, name := range names {
		n := t[name]
		if i < maxGroupRows {
			row(n, printable.Name(name))
			continue
		}
		rest.Created, rest.Changed, rest.Deleted, rest.LeftAlone = rest.Created+n.Created, rest.Changed+n.Changed, rest.Deleted+n.Deleted, rest.LeftAlone+n.LeftAlone
	}
	if len(names) > maxGroupRows {
		row(&rest, "("+units.Count(len(names)-maxGroupRows, "other")+")")
	}
	_ = w.Flush() // a strings.Builder does not fail
	return b.String()
}
