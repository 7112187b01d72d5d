package admin

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// scrapeTime bounds the wait for the catalog during a scrape.
const scrapeTime = 2 * time.Second

var (
	storesDesc = prometheus.NewDesc("keelson_host_stores", "The number of stores in the host's catalog.", []string{"state"}, nil)
	loadedDesc = prometheus.NewDesc("keelson_host_stores_loaded", "The number of stores that are loaded on this host.", nil, nil)
	upDesc     = storeDesc("up", "1 if the store is loaded on this host, 0 if it has failed on this host.")
	backupDesc = storeDesc("backup_failing", "1 if this host's last attempt at a backup of the store has failed.")
	// A thousand stores would make too many zeros, so only a condition that holds has a series.
	conditionDesc = prometheus.NewDesc(condition.Metric, condition.Help, []string{"name", "store"}, nil)
	promiseDesc   = prometheus.NewDesc(condition.PromiseMetric, condition.PromiseHelp, []string{"name", "state", "store"}, nil)
)

func storeDesc(name, help string) *prometheus.Desc {
	return prometheus.NewDesc("keelson_host_store_"+name, help, []string{"store"}, nil)
}

// storeSeries lists the series of a loaded store.
var storeSeries = []struct {
	desc  *prometheus.Desc
	kind  prometheus.ValueType
	value func(Stats) int64
}{
	{storeDesc("connections", "The number of the store's client connections to this host."), prometheus.GaugeValue, func(s Stats) int64 { return int64(s.Connections) }},
	{storeDesc("keys", "The number of keys in the store."), prometheus.GaugeValue, func(s Stats) int64 { return s.Keys }},
	{storeDesc("size_bytes", "The size that counts against the store's quota."), prometheus.GaugeValue, func(s Stats) int64 { return s.Bytes }},
	{storeDesc("quota_bytes", "The store's storage quota in bytes."), prometheus.GaugeValue, func(s Stats) int64 { return s.Quota }},
	{storeDesc("alarms", "The number of the store's active alarms."), prometheus.GaugeValue, func(s Stats) int64 { return int64(len(s.Alarms)) }},
	{storeDesc("requests_total", "The number of requests since this host loaded the store."), prometheus.CounterValue, func(s Stats) int64 { return s.Requests }},
	{storeDesc("writes_total", "The number of writes since this host loaded the store."), prometheus.CounterValue, func(s Stats) int64 { return s.Writes }},
	{backupDesc, prometheus.GaugeValue, func(s Stats) int64 {
		if s.BackupFailing {
			return 1
		}
		return 0
	}},
	{storeDesc("client_bytes", "The memory used by the store's requests in flight, and by responses that its clients have not read yet."), prometheus.GaugeValue, func(s Stats) int64 { return s.ClientBytes }},
	{storeDesc("slowed_seconds_total", "The total time for which the host throttled the store to protect the other stores."), prometheus.CounterValue, func(s Stats) int64 { return int64(s.Slowed / time.Second) }},
}

// Collector returns the metrics of the stores.
func (s *Service) Collector() prometheus.Collector { return collector{s} }

type collector struct{ service *Service }

func (collector) Describe(ch chan<- *prometheus.Desc) {
	ch <- storesDesc
	ch <- loadedDesc
	ch <- upDesc
	ch <- conditionDesc
	ch <- promiseDesc
	for _, series := range storeSeries {
		ch <- series.desc
	}
}

func (c collector) Collect(ch chan<- prometheus.Metric) {
	var loaded float64
	here := c.service.host.Stats()
	entries := map[string]*catalog.Entry{}
	for name := range here {
		entries[name] = new(catalog.Entry) // only the backup may know the store
	}
	maps.Copy(entries, c.service.host.Listing().Stores)
	for name, e := range entries {
		for _, held := range conditionsOf(e, here[name]) {
			ch <- prometheus.MustNewConstMetric(conditionDesc, prometheus.GaugeValue, 1, string(held.Name), name)
		}
	}
	ofHost := c.service.host.Health().Conditions
	for _, held := range ofHost {
		ch <- prometheus.MustNewConstMetric(conditionDesc, prometheus.GaugeValue, 1, string(held.Name), "")
	}
	for name, stats := range here {
		if !stats.Loaded {
			if !stats.Idle {
				ch <- prometheus.MustNewConstMetric(upDesc, prometheus.GaugeValue, 0, name)
			}
			if stats.BackupFailing {
				ch <- prometheus.MustNewConstMetric(backupDesc, prometheus.GaugeValue, 1, name)
			}
			continue
		}
		loaded++
		for promise, e := range stats.Promises.Despite(slices.Concat(stats.Conditions, ofHost)) {
			ch <- prometheus.MustNewConstMetric(promiseDesc, prometheus.GaugeValue, 1, string(promise), string(cmp.Or(e.State, condition.NotShown)), name)
		}
		ch <- prometheus.MustNewConstMetric(upDesc, prometheus.GaugeValue, 1, name)
		for _, series := range storeSeries {
			ch <- prometheus.MustNewConstMetric(series.desc, series.kind, float64(series.value(stats)), name)
		}
	}
	ch <- prometheus.MustNewConstMetric(loadedDesc, prometheus.GaugeValue, loaded)

	ctx, cancel := context.WithTimeout(context.Background(), scrapeTime)
	defer cancel()
	all, err := c.service.catalog.Read(ctx, 0)
	if err != nil {
		return // the other series matter most while the database is away
	}
	counts := map[catalog.State]float64{catalog.Creating: 0, catalog.Active: 0, catalog.Suspended: 0, catalog.Deleted: 0, catalog.Damaged: 0}
	for _, name := range names(all) {
		counts[all.Stores[name].State]++
	}
	for state, n := range counts {
		ch <- prometheus.MustNewConstMetric(storesDesc, prometheus.GaugeValue, n, string(state))
	}
}
