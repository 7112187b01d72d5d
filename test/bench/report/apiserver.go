package report

import (
	"cmp"
	"slices"

	"github.com/keelson-io/keelson/test/bench/load"
	"github.com/keelson-io/keelson/test/bench/server"
)

// apiserverTable compares the excerpt's servers under kube-apiserver. The first is the reference, and the last is ours.
// It adds all measures to the excerpt.
func apiserverTable(name, bin string, specs []server.Spec, excerpt Excerpt) Table {
	servers := excerpt.Servers
	t := Table{
		Name: name, Marker: "bench-" + name, Loads: load.APIServer(bin), Reference: servers[0], Ours: servers[len(servers)-1],
		Servers: slices.DeleteFunc(specs, func(s server.Spec) bool { return !slices.Contains(servers, s.Name) }),
		Note:    " Another resource gets 100 writes a second meanwhile.", Excerpt: excerpt,
	}
	factors := map[string]float64{
		"apiserver.list-one-median": 0.1, "apiserver.list-one-p99": 0.25, "apiserver.list-median": 0.1, "apiserver.list-p99": 0.25,
	}
	for _, l := range t.Loads {
		for _, m := range l.Measures {
			t.Excerpt.Measures = append(t.Excerpt.Measures, m.ID)
			t.Floors = append(t.Floors, Floor{Measure: m.ID, Of: t.Ours, Against: t.Reference, Factor: cmp.Or(factors[m.ID], 1)})
		}
	}
	return t
}
