package report

import (
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/test/bench/load"
	"github.com/keelson-io/keelson/test/bench/server"
	"github.com/keelson-io/keelson/test/bench/stats"
)

// Floor is Keelson's performance target for one measure. The target is either an absolute number, or relative to another server in
// the same run.
type Floor struct {
	// Measure is the figure's ID.
	Measure string
	// Of is the name of the Keelson server that must meet the target.
	Of string
	// Against is the name of the server that Keelson is compared with. It is empty for an absolute target.
	Against string
	// Factor is the limit that Keelson must meet. For a relative target, it applies to the ratio of Keelson's figure to the other
	// server's figure. For an absolute target, it applies to Keelson's figure itself.
	// The limit is a minimum if a higher figure is better, and a maximum otherwise.
	Factor float64
	// Margin is added to the other server's figure before the ratio is computed. It has the measure's unit.
	Margin float64
	// Strict means that a figure exactly at the limit fails.
	Strict bool
}

func sqliteFloors() []Floor {
	floors := []Floor{
		{Measure: "create-100.rate", Against: server.Etcd, Factor: 1.5},
		{Measure: "create-100.rate", Against: server.KineFull, Factor: 10},
		{Measure: "create-100.p99", Against: server.Etcd, Factor: 1, Strict: true},
		{Measure: "create-1.rate", Against: server.Etcd, Factor: 1.2},
		{Measure: "put-1000.rate", Against: server.Etcd, Factor: 1.4},
		{Measure: "get-100.rate", Against: server.Etcd, Factor: 1.4},
		{Measure: "create-user.rate", Against: server.Etcd, Factor: 1.5},
		{Measure: "get-user.rate", Against: server.Etcd, Factor: 1.4},
		{Measure: "watch-10.events", Against: server.Etcd, Factor: 1.7},
		{Measure: "watch-1000.rate", Against: server.Etcd, Factor: 1.5},
		{Measure: "list.unpaged", Against: server.Etcd, Factor: 1},
		{Measure: "list.paged", Against: server.Etcd, Factor: 1},
		{Measure: "list.keys-only", Against: server.Etcd, Factor: 2},
		{Measure: "list.count", Against: server.Etcd, Factor: 4},
		{Measure: "memory.10k", Against: server.Etcd, Factor: 1, Strict: true},
		{Measure: "memory-kube.idle", Against: server.Etcd, Factor: 1, Strict: true},
		{Measure: "restart.memory", Against: server.Etcd, Factor: 0.7},
		{Measure: "disk-100.put", Against: server.Etcd, Factor: 1.2},
		{Measure: "disk-1.put", Against: server.Etcd, Factor: 2},
		{Measure: "restart.serving", Against: server.Etcd, Factor: 1},
	}
	for i := range floors {
		floors[i].Of = server.Keelson
	}
	return floors
}

func moveFloors() []Floor {
	return []Floor{
		{Measure: "move.pause", Of: server.KeelsonFromEtcd, Factor: 1},
		{Measure: "move.pause", Of: server.KeelsonToPostgres, Factor: 1},
	}
}

func diskFloors() []Floor {
	floors := []Floor{
		{Measure: "create-1.rate", Against: server.Etcd, Factor: 1.3},
		{Measure: "written-slow.cpu", Factor: 1.1e-3},
		{Measure: "written-slow.small", Factor: 5e3},
		{Measure: "written-slow.put", Factor: 6e3},
		{Measure: "written-1.put", Factor: 6.5e3},
		{Measure: "written-100.put", Factor: 2.7e3},
	}
	for i := range floors {
		floors[i].Of = server.Keelson
	}
	return floors
}

func objectFloors() []Floor {
	floors := []Floor{
		{Measure: "list-namespace.rate", Factor: 1.6},
		{Measure: "list-all.rate", Factor: 1.6},
		{Measure: "get-8k.rate", Factor: 1.6},
		{Measure: "update-8k.rate", Factor: 1.5},
		{Measure: "create-8k.rate", Factor: 1.5},
		{Measure: "put-500k.rate", Factor: 1.4},
		{Measure: "get-500k.rate", Factor: 1.2},
		{Measure: "watch-old.rate", Factor: 2},
		{Measure: "watch-open.rate", Factor: 1.2},
		{Measure: "lease-renew.rate", Factor: 1.4},
		{Measure: "create-1.rate", Factor: 1.3},
		{Measure: "create-leader.rate", Factor: 1.5},
	}
	for i := range floors {
		floors[i].Of, floors[i].Against = server.Keelson, server.Etcd
	}
	return floors
}

func backupFloors() []Floor {
	floors := []Floor{
		{Measure: "create-text.rate", Factor: 0.9},
		{Measure: "vanish.time", Factor: 1, Margin: 0.1}, // the margin is one upload to a directory
		{Measure: "shipped.log", Factor: 0.1},
		{Measure: "restore.takes", Factor: 1.5},
		{Measure: "at.serving", Factor: 3},
	}
	for i := range floors {
		floors[i].Of, floors[i].Against = server.KeelsonBackup, server.Keelson
	}
	return floors
}

func hostFloors() []Floor {
	floors := []Floor{{Measure: "thousand.connections", Of: server.HostPostgres, Factor: 30}}
	for _, pair := range [][2]string{{server.Host, server.Keelson}, {server.HostPostgres, server.KeelsonPostgres}} {
		host, plain := pair[0], pair[1]
		floors = append(floors,
			Floor{Measure: "rest.memory", Of: host, Against: server.Etcd, Factor: 0.333},
			Floor{Measure: "rest.cpu", Of: host, Against: server.Etcd, Factor: 0.5},
			Floor{Measure: "create-tls.rate", Of: host, Against: plain, Factor: 0.85},
			Floor{Measure: "neighbour.worst", Of: host, Factor: 1})
	}
	return floors
}

func flashFloors() []Floor {
	const relaxed = server.KeelsonRelaxed
	return []Floor{
		{Measure: "flash.bytes", Of: relaxed, Against: server.Kine, Factor: 0.02},
		{Measure: "flash.flushes", Of: relaxed, Against: server.Kine, Factor: 0.1},
		{Measure: "flash.kube-apiserver", Of: relaxed, Factor: 1},
		{Measure: "flash.kube-controller-manager", Of: relaxed, Factor: 1},
		{Measure: "flash.kube-scheduler", Of: relaxed, Factor: 1},
	}
}

func startFloors() []Floor {
	return []Floor{
		{Measure: "start.write", Of: server.KeelsonMemory, Factor: 0.05},
		{Measure: "envtest.total", Of: server.KeelsonMemory, Against: server.Etcd, Factor: 1, Strict: true},
	}
}

func largeFloors() []Floor {
	var floors []Floor
	for _, measure := range []string{"large.memory", "large.serving", "large.restarted", "large.defrag", "large.snapshot"} {
		floors = append(floors, Floor{Measure: measure, Of: server.Keelson, Against: server.Etcd, Factor: 1})
	}
	return append(floors,
		Floor{Measure: "large.compact", Of: server.Keelson, Factor: 0.1},
		Floor{Measure: "large.defrag", Of: server.Keelson, Factor: 0.1},
		Floor{Measure: "large.snapshot", Of: server.Keelson, Factor: 0.1},
		Floor{Measure: "large.defrag-takes", Of: server.Keelson, Factor: 54},
		Floor{Measure: "large.snapshot-takes", Of: server.Keelson, Against: server.Etcd, Factor: 1.18},
	)
}

func millionsFloors() []Floor {
	return []Floor{
		{Measure: "millions.serving", Of: server.Keelson, Against: server.Etcd, Factor: 0.1},
		{Measure: "millions.anonymous", Of: server.Keelson, Against: server.Etcd, Factor: 0.2},
		{Measure: "millions.snapshot", Of: server.Keelson, Against: server.Etcd, Factor: 1.18},
	}
}

func growthFloors() (floors []Floor) {
	add := func(limit float64, measures ...string) {
		for _, m := range measures {
			floors = append(floors, Floor{Measure: m, Of: server.Keelson, Factor: limit})
		}
	}
	add(2, "peaks.1m-snapshot", "peaks.1m-base", "peaks.1m-restore", "peaks.5m-snapshot", "peaks.5m-base", "peaks.5m-restore")
	add(12, "peaks.snapshot-grows", "peaks.patrol-grows", "peaks.base-grows", "shrink.grows")
	add(100<<20, "limited.server", "limited.restore", "limited.migrate")
	return floors
}

func kubeFloors() []Floor {
	var floors []Floor
	for _, l := range load.Kube("") {
		for _, m := range l.Measures {
			if !strings.HasSuffix(m.ID, ".anonymous") {
				floors = append(floors, Floor{Measure: m.ID, Of: server.Keelson, Against: server.Etcd, Factor: 1})
			}
		}
	}
	return append(floors,
		Floor{Measure: "kube-compacted-pods.written", Of: server.Keelson, Factor: 180e6},
		Floor{Measure: "kube-compacted-idle.written", Of: server.Keelson, Factor: 35e6},
		Floor{Measure: "kube-idle.cpu", Of: server.Keelson, Factor: 0.28},
		Floor{Measure: "kube-idle.written", Of: server.Keelson, Factor: 0.4e6},
	)
}

func postgresFloors() []Floor {
	const one, two, kine = server.KeelsonPostgres, server.KeelsonPostgresTwo, server.KinePostgres
	return []Floor{
		{Measure: "create-100.rate", Of: one, Against: kine, Factor: 12},
		{Measure: "create-100.rate", Of: two, Against: kine, Factor: 8},
		{Measure: "create-100.p99", Of: one, Against: kine, Factor: 0.2},
		{Measure: "create-100.share", Of: two, Factor: 1.0 / 3},
		{Measure: "create-100.connections", Of: one, Factor: 8},
		{Measure: "create-100.connections", Of: two, Factor: 8},
		{Measure: "get-100.rate", Of: one, Against: kine, Factor: 8},
		{Measure: "watch-10.events", Of: two, Against: kine, Factor: 5},
		{Measure: "list.unpaged", Of: one, Against: kine, Factor: 1.5},
		{Measure: "list.count", Of: one, Against: kine, Factor: 20},
	}
}

func raftFloors() []Floor {
	floors := []Floor{
		{Measure: "create-100.rate", Factor: 1.4},
		{Measure: "create-100-all.rate", Factor: 1.2},
		{Measure: "create-1.rate", Factor: 1.1},
		{Measure: "get-100.rate", Factor: 1.3},
		{Measure: "get-100-follower.rate", Factor: 1.3},
		{Measure: "get-100-serializable.rate", Factor: 1.3},
		{Measure: "watch-10.events", Factor: 1.5},
		{Measure: "failover.gap", Factor: 0.33},
		{Measure: "memory.10k-largest", Factor: 1, Strict: true},
		{Measure: "memory.10k-mean", Factor: 1, Strict: true},
		{Measure: "memory.1m-largest", Factor: 1, Strict: true},
		{Measure: "memory.1m-mean", Factor: 1, Strict: true},
		{Measure: "disk-100.create", Factor: 1.6},
		{Measure: "disk-1.create", Factor: 1.2},
	}
	for i := range floors {
		floors[i].Of, floors[i].Against = server.KeelsonRaft, server.EtcdRaft
	}
	return floors
}

// Verdict records whether Keelson met a performance target.
type Verdict struct {
	Floor Floor        `json:"floor"`
	Ratio stats.Spread `json:"ratio"`
	// Known is true if the compared servers have a figure for every round. If Known is false, Met has no meaning.
	Known bool `json:"known"`
	Met   bool `json:"met"`
}

// Judge decides whether the row's figures meet the target f. For a relative target, Judge computes the ratio in each round and uses the
// median of these ratios. For an absolute target, it uses the median of Keelson's figures.
func (f Floor) Judge(row Row) Verdict {
	v := Verdict{Floor: f}
	ours, theirs := row.Values[f.Of], row.Values[f.Against]
	if !ours.complete() || f.Against != "" && !theirs.complete() {
		return v
	}
	v.Ratio = stats.Of(ours)
	if f.Against != "" {
		v.Ratio = stats.Ratio(ours, theirs.plus(f.Margin))
	}
	v.Known = v.Ratio.N > 0
	switch r := v.Ratio.Median; {
	case !v.Known:
	case row.Unit.MoreIsBetter():
		v.Met = r > f.Factor || (r == f.Factor && !f.Strict)
	default:
		v.Met = r < f.Factor || (r == f.Factor && !f.Strict)
	}
	return v
}

// format returns the floor as text, such as "≥ 1.5 × etcd" or "≤ 8". title names the other server.
func (f Floor) format(unit load.Unit, title string) string {
	sign := "≤"
	switch {
	case unit.MoreIsBetter() && f.Strict:
		sign = ">"
	case unit.MoreIsBetter():
		sign = "≥"
	case f.Strict:
		sign = "<"
	}
	if f.Margin != 0 {
		title = fmt.Sprintf("(%s + %s)", title, amount(f.Margin, unit))
	}
	switch {
	case unit == load.Running:
		return amount(f.Factor, unit)
	case f.Against == "":
		return fmt.Sprintf("%s %s", sign, amount(f.Factor, unit))
	case f.Factor == 1:
		return fmt.Sprintf("%s %s", sign, title)
	}
	return fmt.Sprintf("%s %g × %s", sign, f.Factor, title)
}
