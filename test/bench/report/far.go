package report

import (
	"math"
	"slices"

	"github.com/keelson-io/keelson/test/bench/load"
	"github.com/keelson-io/keelson/test/bench/server"
)

const farNote = " Here values have 2 kB. Except with 100 writers, requests come at random times, 300 a second. For a latency, a ratio below 1 is better."

func farRaftTable(bin string) Table {
	t := Table{
		Name: FarRaft, Marker: "bench-far-raft", Servers: server.RaftSpecs(bin), Loads: load.FarRaft(),
		Ours: server.KeelsonRaft, Reference: server.EtcdRaft,
		Note: farNote + " A pair is compared with two members of etcd.",
	}
	t.Floors = t.farFloors(map[string]float64{
		"leader-2ms": 1, "leader-10ms": 1, "leader-40ms": 1,
		"writes-2ms": 1, "writes-10ms": 1, "writes-40ms": 1,
		"gets-2ms": 1, "gets-10ms": 2.3, "gets-40ms": 2.3,
		"busy-2ms": 1, "busy-10ms": 1.2, "busy-40ms": 1.2,
	})
	t.Excerpt = t.farExcerpt("pair-writes-10ms", "pair-gets-10ms", "sync-leader-2ms", "sync-busy-2ms")
	t.Excerpt.Main = []string{"writes-2ms.p99", "writes-10ms.median", "gets-10ms.median"}
	return t
}

func farPostgresTable(bin string) Table {
	t := Table{
		Name: FarPostgres, Marker: "bench-far-postgres", Servers: server.FarPostgresSpecs(bin), Loads: load.FarPostgres(),
		Ours: server.KeelsonPostgres, Reference: server.KinePostgresKept, Note: farNote,
	}
	t.Floors = t.farFloors(map[string]float64{
		"one-2ms": 1, "one-10ms": 2.4,
		"writes-2ms": 1, "writes-10ms": 1.5,
		"gets-2ms": 1, "gets-10ms": 1,
		"busy-2ms": 1, "busy-10ms": 3,
	})
	t.Excerpt = t.farExcerpt("busy-one-10ms")
	return t
}

// farFloors returns a floor for the first measure of each named load. A speedup says how many times as fast as the reference
// Keelson must be.
func (t Table) farFloors(speedups map[string]float64) []Floor {
	var floors []Floor
	for _, l := range t.Loads {
		factor, ok := speedups[l.Name]
		if !ok {
			continue
		}
		m := l.Measures[0]
		if !m.Unit.MoreIsBetter() {
			factor = math.Round(1000/factor) / 1000 // the table prints every digit
		}
		floors = append(floors, Floor{Measure: m.ID, Of: t.Ours, Against: t.Reference, Factor: factor})
	}
	return floors
}

// farExcerpt selects the loads that have a floor, and the named ones.
func (t Table) farExcerpt(names ...string) Excerpt {
	e := Excerpt{Servers: []string{t.Reference, t.Ours}}
	for _, l := range t.Loads {
		hasFloor := slices.ContainsFunc(t.Floors, func(f Floor) bool { return f.Measure == l.Measures[0].ID })
		if hasFloor || slices.Contains(names, l.Name) {
			for _, m := range l.Measures {
				e.Measures = append(e.Measures, m.ID)
			}
		}
	}
	return e
}
