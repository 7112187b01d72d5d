package usage

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// maxLabels is the number of prefixes that a metric may name.
	maxLabels = 100
	// busyLabels is the number of the busiest prefixes that get a label at the next scrape.
	busyLabels = maxLabels / 2
)

// labels counts the writes since the start, for the metrics. A prefix is counted from when it gets a label, and in "other" before
// that. Nothing moves from one counter to another, so none goes down.
type labels struct {
	named      map[string]*labelCounts
	other, all labelCounts
}

type labelCounts struct {
	writes, bytes int64
	// scraped is the value of writes at the last scrape.
	scraped int64
}

func (l *labels) count(prefix string, bytes int64) {
	c := l.named[prefix]
	switch {
	case c != nil:
	case len(l.named) < maxLabels:
		c = l.add(prefix)
	default:
		c = &l.other
	}
	c.writes, c.bytes = c.writes+1, c.bytes+bytes
	l.all.writes, l.all.bytes = l.all.writes+1, l.all.bytes+bytes
}

func (l *labels) add(prefix string) *labelCounts {
	if l.named == nil {
		l.named = map[string]*labelCounts{}
	}
	c := new(labelCounts)
	l.named[strings.Clone(prefix)] = c
	return c
}

// relabel gives a label to each of the busy prefixes. It takes them from other prefixes that had no write since the last scrape,
// or the fewest. A label that was taken is missing from this scrape, so Prometheus sees its series end.
func (l *labels) relabel(busy map[string]bool) {
	for prefix := range busy {
		if l.named[prefix] != nil {
			continue
		}
		var quietest string
		var least *labelCounts
		for name, c := range l.named {
			if !busy[name] && (least == nil || c.writes-c.scraped < least.writes-least.scraped) {
				quietest, least = name, c
			}
		}
		if least != nil && len(l.named) == maxLabels {
			delete(l.named, quietest)
		}
		l.add(prefix)
	}
}

// scrape returns a copy of the labels.
func (w *writes) scrape(now int64) labels {
	in, busy := windowOf(now, defaultWindowMS), map[string]bool{}
	w.mu.Lock()
	unnamed := w.labels.other.writes != w.labels.other.scraped
	w.mu.Unlock()
	if unnamed {
		for _, p := range w.copy(in).busiest(in) {
			if len(busy) < busyLabels && p.sum.writes > 1 {
				busy[p.prefix] = true
			}
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.labels.relabel(busy)
	w.labels.other.scraped = w.labels.other.writes
	result := w.labels
	result.named = maps.Clone(result.named)
	for prefix, c := range w.labels.named {
		c.scraped = c.writes
		result.named[prefix] = &labelCounts{writes: c.writes, bytes: c.bytes}
	}
	return result
}

func prefixDesc(name, help string) *prometheus.Desc {
	return prometheus.NewDesc("keelson_prefix_"+name, help, []string{"prefix", "resource"}, nil)
}

var (
	keysDesc     = prefixDesc("keys", "The number of keys under a prefix.")
	bytesDesc    = prefixDesc("bytes", "The size of the keys and values under a prefix.")
	oldBytesDesc = prefixDesc("old_bytes", "The size of the old versions under a prefix that no compaction has freed yet.")
	writesDesc   = prefixDesc("writes_total", "The total number of puts and deletions of keys under a prefix.")
	writtenDesc  = prefixDesc("written_bytes_total", "The total size of the keys and values that were written under a prefix.")
)

// Collector exports the metrics by prefix. It has only their totals, because anybody may be able to read them. See ForClients.
type Collector struct {
	Counters *Counters
	Index    func() *mvcc.Index
	// NamePrefixes makes the metrics name prefixes for every reader.
	NamePrefixes bool

	mu   sync.Mutex
	last *kept
}

// Describe implements prometheus.Collector.
func (c *Collector) Describe(out chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{keysDesc, bytesDesc, oldBytesDesc, writesDesc, writtenDesc} {
		out <- d
	}
}

// ForClients returns the metrics of all, which has c, for readers that could also connect as clients. While authentication is off
// those can read every key, so they get the prefixes.
func (c *Collector) ForClients(all prometheus.Gatherer) prometheus.Gatherer {
	named := prometheus.NewRegistry()
	named.MustRegister(forClients{c})
	return prometheus.Gatherers{named, prometheus.GathererFunc(func() ([]*dto.MetricFamily, error) {
		families, err := all.Gather()
		return slices.DeleteFunc(families, func(f *dto.MetricFamily) bool { return strings.HasPrefix(f.GetName(), "keelson_prefix_") }), err
	})}
}

type forClients struct{ *Collector }

func (c forClients) Collect(out chan<- prometheus.Metric) { c.collect(out, true) }

// Collect implements prometheus.Collector.
func (c *Collector) Collect(out chan<- prometheus.Metric) { c.collect(out, false) }

func (c *Collector) collect(out chan<- prometheus.Metric, forClients bool) {
	gauges := func(a amount, label ...string) {
		out <- prometheus.MustNewConstMetric(keysDesc, prometheus.GaugeValue, float64(a.keys), label...)
		out <- prometheus.MustNewConstMetric(bytesDesc, prometheus.GaugeValue, float64(a.bytes), label...)
		out <- prometheus.MustNewConstMetric(oldBytesDesc, prometheus.GaugeValue, float64(a.oldBytes), label...)
	}
	counters := func(n labelCounts, label ...string) {
		out <- prometheus.MustNewConstMetric(writesDesc, prometheus.CounterValue, float64(n.writes), label...)
		out <- prometheus.MustNewConstMetric(writtenDesc, prometheus.CounterValue, float64(n.bytes), label...)
	}
	space, written := c.space(), c.Counters.writes.scrape(c.Counters.unixMS())
	v := &viewer{ix: c.Index()} // after the counting, so that it has no key that was written after authentication came on
	if readsAllKeys := forClients && !v.ix.AuthEnabled(); !readsAllKeys && !c.NamePrefixes {
		gauges(space.total, "all", "")
		counters(written.all, "all", "")
		return
	}
	for _, r := range space.rows {
		gauges(r.amount, v.labelsOf(r.name)...)
	}
	gauges(space.other, "other", "")
	for prefix, n := range written.named {
		counters(*n, v.labelsOf(prefix)...)
	}
	counters(written.other, "other", "")
}

func (c *Collector) space() *space {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.last == nil || !c.last.serves(c.Index(), scrapeReusePerVersion) {
		// A scrape has no context. Without one, neither step can fail.
		_ = c.Counters.spaces.awaitTurn(context.Background())
		defer c.Counters.spaces.endTurn()
		c.last, _ = walk(context.Background(), c.Index(), spaceQuery{by: byGroup, limit: maxLabels}, nil)
	}
	return c.last.space
}

// labelsOf returns the values of the labels. They are escaped as in Go, because a label must be UTF-8. A prefix ends with a slash or is
// very long, so it cannot be mistaken for one of the words.
func (v *viewer) labelsOf(prefix string) []string {
	if prefix == "" {
		return []string{"no slash", ""}
	}
	escape := func(s string) string {
		quoted := strconv.Quote(s)
		return quoted[1 : len(quoted)-1]
	}
	return []string{escape(prefix), escape(string(v.describePrefix(prefix).Resource))}
}
