package backup

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/destination"
)

// Stats describes this server's backup attempts and the latest known backup.
type Stats struct {
	// Last is the latest good backup, made by this server or found in the target. Its Time is zero if there is none.
	Last destination.Snapshot
	// Took is how long the latest good backup took, or 0 if another process made it.
	Took time.Duration
	// Tried is the time of this server's last backup attempt, successful or not. It is zero before the first attempt.
	Tried time.Time
	// Failed reports whether the last attempt failed. A failed listing counts until a listing succeeds.
	Failed bool
	// Running reports whether a backup is in progress.
	Running bool
	// Successes and Failures count the attempts since the server started.
	Successes, Failures uint64
	// Others is the number of backups that belong to other clusters, and OthersSize is their size in bytes.
	// Both are updated each time the Runner, as the leader, lists the backups in the target.
	Others, OthersSize int64
	// Looked reports whether the Runner, as the leader, has listed the backups in the target at least once.
	Looked bool
}

// others counts the backups of other clusters.
func (s *Stats) others(cluster uint64, all []destination.Snapshot) {
	s.Others, s.OthersSize, s.Looked = 0, 0, true
	for _, b := range all {
		if b.Cluster != cluster {
			s.Others++
			s.OthersSize += b.Size
		}
	}
}

func (s *Stats) saw(b destination.Snapshot) {
	if b != s.Last {
		s.Last, s.Took = b, 0
	}
}

func (s *Stats) succeed(b destination.Snapshot, now time.Time, took time.Duration) {
	s.Last, s.Took, s.Tried, s.Failed = b, took, now, false
	s.Successes++
}

func (s *Stats) fail(now time.Time) {
	s.Tried, s.Failed = now, true
	s.Failures++
}

// Stats returns the current statistics.
func (r *Runner) Stats() Stats {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.stats
}

func (r *Runner) update(do func(*Stats)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	do(&r.stats)
}

// descs describes the backup metrics. They do not exist in etcd.
type descs struct {
	timestamp, age, size, revision, duration, success, running, total, others, othersSize *prometheus.Desc
}

func describe() descs {
	d := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc("keelson_backup_"+name, help, labels, nil)
	}
	return descs{
		timestamp:  d("last_success_timestamp_seconds", "The Unix time of the last successful backup that this server knows of. Only the leader updates it."),
		age:        d("last_success_age_seconds", "The age of the last successful backup that this server knows of."),
		size:       d("last_success_size_bytes", "The size of the last successful backup that this server knows of."),
		revision:   d("last_success_revision", "The revision of the last successful backup that this server knows of."),
		duration:   d("last_success_duration_seconds", "How long the last successful backup took, including its snapshot and verification. Exported only if this process made that backup."),
		success:    d("last_result", "The result of this server's last backup attempt: 1 is success, 0 is failure. Only the leader exports it."),
		running:    d("in_progress", "Whether this server is making a backup: 1 is yes, 0 is no."),
		total:      d("attempts_total", "The total number of this server's backup attempts, by result.", "result"),
		others:     d("others", "The number of other clusters' backups in the directory or bucket, at the last listing. This server never removes them. Only the leader exports this metric."),
		othersSize: d("others_size_bytes", "The total size of other clusters' backups in the directory or bucket, at the last listing. Only the leader exports it."),
	}
}

// Describe implements prometheus.Collector.
func (r *Runner) Describe(out chan<- *prometheus.Desc) {
	d := describe()
	for _, one := range []*prometheus.Desc{d.timestamp, d.age, d.size, d.revision, d.duration, d.success, d.running, d.total, d.others, d.othersSize} {
		out <- one
	}
}

// Collect implements prometheus.Collector. It omits unknown values.
func (r *Runner) Collect(out chan<- prometheus.Metric) {
	d, s := describe(), r.Stats()
	gauge := func(desc *prometheus.Desc, v float64) {
		out <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, v)
	}
	if !s.Last.Time.IsZero() {
		gauge(d.timestamp, float64(s.Last.Time.UnixMilli())/1e3)
		gauge(d.age, max(0, r.now().Sub(s.Last.Time).Seconds()))
		gauge(d.size, float64(s.Last.Size))
		gauge(d.revision, float64(s.Last.Revision))
		if s.Took > 0 {
			gauge(d.duration, s.Took.Seconds())
		}
	}
	// Only the leader exports its last result. A former leader's result is stale, and would hide the current leader's result.
	if !s.Tried.IsZero() && r.o.Leads() {
		gauge(d.success, boolValue(!s.Failed))
	}
	if s.Looked && r.o.Leads() {
		gauge(d.others, float64(s.Others))
		gauge(d.othersSize, float64(s.OthersSize))
	}
	gauge(d.running, boolValue(s.Running))
	out <- prometheus.MustNewConstMetric(d.total, prometheus.CounterValue, float64(s.Successes), "success")
	out <- prometheus.MustNewConstMetric(d.total, prometheus.CounterValue, float64(s.Failures), "failure")
}

func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
