package metrics

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// addSize adds the metrics of a cluster whose members manage themselves. They are absent while the log has no wanted size.
func addSize(f *set, index func() *mvcc.Index) {
	gauge := func(name, help string, value func(*mvcc.Index) int) {
		f.add(name, help, nil, func(e emitter) {
			if ix := index(); ix.WantedSize().Members > 0 {
				e.value(prometheus.GaugeValue, float64(value(ix)))
			}
		})
	}
	gauge("keelson_cluster_wanted_members", "The number of voting members that the cluster should have, as set by 'keelson member resize'. In a cluster created by 'keelson init', Keelson adjusts the number when machines join or are removed.", func(ix *mvcc.Index) int {
		return ix.WantedSize().Members
	})
	gauge("keelson_cluster_voters", "The number of voting members, whether they are up or down.", func(ix *mvcc.Index) (n int) {
		for _, m := range ix.Members() {
			if !m.IsLearner {
				n++
			}
		}
		return n
	})
}
