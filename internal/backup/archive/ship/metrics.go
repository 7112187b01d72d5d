package ship

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

// stats has the numbers that only reports need.
type stats struct {
	oldest, newest         time.Time
	rival                  bool
	failure                error // of the last step
	gaps, failures         int64
	logged                 int64
	logs, bases, mergeSize int64 // uploaded bytes
}

func (st *stats) count(o *archive.Object) {
	switch {
	case o.Kind == archive.KindBase:
		st.bases += o.Size
	case o.Kind == archive.KindLog && o.Number == 0:
		st.logs += o.Size
	case o.Kind == archive.KindLog:
		st.mergeSize += o.Size
	}
}

// unsafe returns the age of the oldest change that the backup may lack.
func (s *Shipper) unsafe(st *state) time.Duration {
	if st.caughtUp(s.source.Store.Index()) {
		return 0
	}
	return time.Since(st.safeAt)
}

// Progress returns the last time at which the backup had every change, and whether the last upload failed. The time is zero if
// nothing has measured it. Only the server in charge knows either.
func (s *Shipper) Progress() (safeAt time.Time, failing bool) {
	st, now := s.current(), s.wall()
	failing = st.failure != nil
	switch {
	case st.caughtUp(s.source.Store.Index()):
		return now, failing
	case !st.provenAt.IsZero():
		safeAt = now.Add(-time.Since(st.provenAt))
	case !failing: // the first step will tell; the last object of an idle store may be of any age
		return time.Time{}, false
	}
	if st.newest.After(safeAt) && !st.newest.After(now) && (st.cursor == nil || safeAt.IsZero()) {
		safeAt = st.newest
	}
	return safeAt, failing
}

// Describe implements prometheus.Collector. It describes nothing, because the set of metrics changes with the leadership.
func (s *Shipper) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (s *Shipper) Collect(out chan<- prometheus.Metric) {
	const prefix = "keelson_backup_continuous_"
	put := func(kind prometheus.ValueType, name, help string, value float64) {
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc(prefix+name, help, nil, nil), kind, value)
	}
	flag := func(name, help string, on bool) {
		value := 0.0
		if on {
			value = 1
		}
		put(prometheus.GaugeValue, name, help, value)
	}
	st, inCharge := s.current(), s.source.InCharge()
	flag("shipping", "Whether this server writes the continuous backup: 1 is yes, 0 is no.", inCharge)
	flag("rival", "Whether another server runs a diverged copy of this store and backs it up to the same destination: 1 is yes, 0 is no.", st.rival && inCharge)
	if inCharge {
		put(prometheus.GaugeValue, "unsafe_seconds", "The lag of the continuous backup: the age of the oldest change that may not be uploaded yet. Only the server that writes the backup exports it.", s.unsafe(&st).Seconds())
	}
	if !st.oldest.IsZero() {
		put(prometheus.GaugeValue, "oldest_timestamp_seconds", "The Unix time of the oldest point in time that can be restored.", float64(st.oldest.UnixMilli())/1e3)
	}
	put(prometheus.CounterValue, "gaps_total", "The total number of gaps in the continuous backup. A gap arises when the store discards compacted history that has not been uploaded yet.", float64(st.gaps))
	put(prometheus.CounterValue, "failures_total", "The total number of failed attempts to upload, list, merge or remove objects of the continuous backup.", float64(st.failures))
	put(prometheus.CounterValue, "logged_bytes_total", "The total size of the uploaded log entries, before compression.", float64(st.logged))
	uploaded := prometheus.NewDesc(prefix+"uploaded_bytes_total", "The total size of the uploaded objects, by kind.", []string{"kind"}, nil)
	for kind, size := range map[string]int64{"log": st.logs, "base": st.bases, "merge": st.mergeSize} {
		out <- prometheus.MustNewConstMetric(uploaded, prometheus.CounterValue, float64(size), kind)
	}
}
