package browser

import (
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/status/top"
)

// sum returns a prefix that consists of the given parts.
func sum(prefix top.Name, parts ...top.Space) top.Space {
	s := top.Space{Prefix: prefix, Children: parts}
	for _, p := range parts {
		s.Keys, s.Bytes, s.OldBytes = s.Keys+p.Keys, s.Bytes+p.Bytes, s.OldBytes+p.OldBytes
	}
	return s
}

// resource returns a resource whose nth namespace has an nth of the given bytes. Each namespace lists five keys, which take half of it.
func resource(name string, bytes, old int64, namespaces ...string) top.Space {
	var parts []top.Space
	for i, namespace := range namespaces {
		s := top.Space{Prefix: top.Name("/registry/" + name + "/" + namespace + "/"), Keys: 100, Bytes: bytes / int64(i+1), OldBytes: old / int64(i+1), More: 95}
		for k := range 5 {
			s.Children = append(s.Children, top.Space{Prefix: s.Prefix + top.Name(fmt.Sprint("object-", k)), IsKey: true, Keys: 1, Bytes: s.Bytes / 10, OldBytes: s.OldBytes / 10})
		}
		parts = append(parts, s)
	}
	return sum(top.Name("/registry/"+name+"/"), parts...)
}

// incident returns the report of a cluster that two controllers flood.
func incident() *top.Report {
	seconds := func(s float64) *float64 { return &s }
	r := &top.Report{
		Time:    time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC),
		Servers: []top.Server{{Name: "one", Endpoint: "10.0.0.1:2379"}},
		Store: top.Summary{
			Revision: 123456, Bytes: 700e6, BytesInUse: 690e6, QuotaBytes: 2 << 30, Growth: 900e3, GrowthSeconds: 600, CompactRevision: 100000,
			FullInSeconds: seconds(1600), SyncSeconds: seconds(0.002), CompactionAgeSeconds: seconds(130), BackupAgeSeconds: seconds(4),
		},
		Findings: []top.Finding{{Text: "The store is full in 27 min: limit /registry/secrets/ci/.", Command: "keelson quota set /registry/secrets/ci/ --bytes 200MB"}},
		Space: sum("",
			resource("secrets", 200e6, 0, "ci", "shop"), resource("configmaps", 2e6, 120e6, "shop"), resource("pods", 30e6, 20e6, "shop", "ci", "kube-system", "mail"),
			resource("events", 20e6, 5e6, "shop", "ci"), resource("example.com/widgets", 18e6, 0, "shop"), resource("leases", 1e5, 9e6, "kube-node-lease"),
			resource("replicasets", 3e6, 1e6, "shop"), resource("roles", 1e3, 0, "shop")),
		WindowSeconds: 60, StepSeconds: 10,
		HotKeys: []top.HotKey{
			{Key: "/registry/configmaps/shop/state", Rate: top.Rate{Writes: 90, Bytes: 360e3}, Managers: []top.Name{"state-sync"}, Fields: []top.Name{"data.seen", "metadata.annotations"}},
			{Key: "/registry/secrets/ci/token", Rate: top.Rate{Writes: 0.5, Bytes: 900}, ManagersNote: "encrypted"},
		},
		Clients: []top.Client{{Certificate: "kube-apiserver-etcd-client", Address: "10.0.0.1", Requests: 310, ReadBytes: 1.4e6, Watches: 71}},
	}
	r.Space.Keys, r.Space.Bytes, r.Space.More = r.Space.Keys+400, r.Space.Bytes+6e6, 31
	r.Total.Series = make([]top.Rate, 60)
	for i, w := range []struct {
		resource, manager top.Name
		from              int
		writes, size      float64
	}{{"configmaps", "state-sync", 20, 90, 4e3}, {"secrets", "token-minter", 35, 50, 18e3}, {"pods", "kubelet", 0, 20, 5e3}, {"leases", "kubelet", 0, 8, 500}} {
		row := top.Writes{Prefix: "/registry/" + w.resource + "/", Rate: top.Rate{Writes: w.writes, Bytes: w.writes * w.size}, Managers: []top.Name{w.manager}, Series: make([]top.Rate, 60)}
		for x := w.from; x < 60; x++ {
			n := w.writes * (1 + math.Sin(float64(x*(i+1)))/12)
			row.Series[x] = top.Rate{Writes: n, Bytes: n * w.size}
			r.Total.Series[x].Writes += n
			r.Total.Series[x].Bytes += n * w.size
		}
		r.Total.Writes, r.Total.Bytes = r.Total.Writes+row.Writes, r.Total.Bytes+row.Bytes
		r.Writes, r.Managers = append(r.Writes, row), append(r.Managers, top.Manager{Name: w.manager, Prefix: row.Prefix, Rate: row.Rate})
	}
	return r
}

// hostileNames returns names that would run a script or load url, if a page took them for markup. Others would disturb the layout.
func hostileNames(url string) []top.Name {
	return []top.Name{
		"<script>alert(1)</script>",
		top.Name(`x"><img src="` + url + `" onerror="alert(1)">`),
		`x' onmouseover='alert(1)' x="`,
		top.Name("</title></style></svg></code><style>@import '" + url + "';</style>"),
		top.Name(`<meta http-equiv="refresh" content="0;url=` + url + `">`),
		"<!-- &lt; {{.}}",
		"\x00\xff\x1b[2J\u202egpj.exe\n",
		top.Name(strings.Repeat("long", 200)),
	}
}

// named returns a report that has a numbered copy of the name in every place for a name. It also returns the copies.
func named(name top.Name) (*top.Report, []top.Name) {
	var used []top.Name
	n := func() top.Name {
		used = append(used, name+top.Name(fmt.Sprintf("#%d.", len(used))))
		return used[len(used)-1]
	}
	series := []top.Rate{{Writes: 1, Bytes: 1}, {Writes: 2, Bytes: 2}}
	r := &top.Report{
		Prefix: n(), Servers: []top.Server{{Name: n(), Endpoint: n()}},
		Findings: []top.Finding{{Text: n().String(), Command: n().String()}}, Notes: []string{n().String()},
		Space:    sum("", sum(n(), sum(n(), top.Space{Prefix: n(), IsKey: true, Keys: 1, Bytes: 9}))),
		Total:    top.Writes{Series: series},
		Writes:   []top.Writes{{Prefix: n(), Managers: []top.Name{n()}, Series: series}},
		HotKeys:  []top.HotKey{{Key: n(), Managers: []top.Name{n()}, Fields: []top.Name{n()}, FieldsNote: n().String()}},
		Clients:  []top.Client{{User: n(), Certificate: n(), Address: n()}},
		Managers: []top.Manager{{Name: n(), Prefix: n()}},
	}
	return r, used
}
