package metrics

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// disk holds the metrics of the Raft log and of database copies.
type disk struct {
	bytes  atomic.Uint64 // written to the Raft log
	writes *histogram
	marks  *histogram
	copies *histogram
}

func newDisk() disk {
	return disk{
		writes: newSeconds(time.Millisecond, 14), marks: newSeconds(time.Millisecond, 14), copies: newSeconds(100*time.Millisecond, 10),
	}
}

// Written records a write to the Raft log. took excludes the sync.
func (m *Metrics) Written(bytes int, took time.Duration) {
	m.disk.bytes.Add(uint64(bytes))
	m.disk.writes.observe(int64(took))
}

// Marked records the time to write a snapshot marker to the Raft log.
func (m *Metrics) Marked(took time.Duration) { m.disk.marks.observe(int64(took)) }

// Copied records the time to fetch another member's database and store it on disk.
func (m *Metrics) Copied(took time.Duration) { m.disk.copies.observe(int64(took)) }

func (d *disk) addTo(f *set, s Sources) {
	if s.Journaled != nil {
		f.gauge("etcd_disk_wal_write_bytes_total", "Total number of bytes written to the Raft log.", func() float64 {
			return float64(s.Journaled() + d.bytes.Load())
		})
	}
	f.add("etcd_disk_wal_write_duration_seconds", "The latency distribution of writes to the Raft log.", nil, func(e emitter) {
		e.observed(d.writes)
	})
	f.histogram("etcd_debugging_snap_save_total_duration_seconds", "The time to record in the Raft log which entries the database has saved.", d.marks)
	f.histogram("etcd_snap_db_save_total_duration_seconds", "The time to fetch a copy of another member's database and write it to disk.", d.copies)
	if s.Reading != nil {
		f.gauge("etcd_mvcc_db_open_read_transactions", "The number of currently open read transactions", func() float64 { return float64(s.Reading()) })
	}
}

// Feature is an etcd feature gate that has an effect in Keelson.
type Feature struct {
	Name, Stage string
	Enabled     bool
}

func addFeatures(f *set, features []Feature) {
	f.add("etcd_server_feature_enabled", "Whether a feature of this server is enabled. 1 is enabled, 0 is not.", []string{"name", "stage"}, func(e emitter) {
		for _, feature := range features {
			e.value(prometheus.GaugeValue, oneIf(feature.Enabled), feature.Name, feature.Stage)
		}
	})
}
