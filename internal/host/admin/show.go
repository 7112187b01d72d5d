package admin

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// List implements keelson.v1.Stores.
func (s *Service) List(ctx context.Context, r *adminpb.StoreListRequest) (_ *adminpb.StoreListResponse, err error) {
	var answers map[string]condition.Answer
	if r.GetProveMs() > 0 {
		answers = s.host.Prove(ctx, time.Duration(r.ProveMs)*time.Millisecond)
	}
	if r.GetCheckMs() > 0 {
		bounded, cancel := context.WithTimeout(ctx, time.Duration(r.CheckMs)*time.Millisecond)
		defer cancel()
		s.host.Check(bounded)
	}
	all := s.host.Listing()
	if !r.GetApplied() {
		if all, err = s.catalog.Read(ctx, 0); err != nil {
			return nil, unavailable(err)
		}
	}
	stats, here := s.host.Stats(), s.host.Health()
	resp := &adminpb.StoreListResponse{Host: &adminpb.HostInfo{FreeDiskBytes: here.FreeDisk, BackupAgeSeconds: here.BackupAges, BackedUp: here.BackedUp}}
	for _, name := range slices.Sorted(maps.Keys(here.Conditions)) {
		if e := all.Stores[name]; e == nil || tombstone(e) { // the host itself, or a store that only the backup has
			resp.Host.Conditions = append(resp.Host.Conditions, health.StoreMessages(here.conditionsOf(&catalog.Entry{Name: name}))...)
		}
	}
	for _, name := range names(all) {
		info, holding := summary(all.Stores[name]), here.conditionsOf(all.Stores[name])
		info.Use = use(stats, name)
		if answer, ok := answers[name]; ok {
			info.Promises = health.PromiseMessages(answer.Despite(slices.Concat(holding, here.Conditions[""])))
		}
		setConditions(info, holding)
		resp.Stores = append(resp.Stores, info)
	}
	return resp, nil
}

// Show implements keelson.v1.Stores.
func (s *Service) Show(ctx context.Context, r *adminpb.StoreRequest) (*adminpb.StoreInfo, error) {
	e, _, err := s.read(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	info := s.describe(e)
	setConditions(info, s.host.Health().conditionsOf(e))
	info.Use = use(s.host.Stats(), e.Name)
	if e.State == catalog.Damaged {
		info.Use = &adminpb.StoreUse{LastError: DamageAdvice}
	}
	return info, nil
}

func summary(e *catalog.Entry) *adminpb.StoreInfo {
	info := &adminpb.StoreInfo{
		Name: e.Name, Id: e.ID, Location: e.Location, State: string(e.State), Replacing: e.Replacing.Location != "", Created: e.Created.Unix(),
		Quota: e.Quota, ClientNames: e.ClientNames, OwnAuthority: e.ClientCA != "", ServerNames: e.ServerNames,
		Conditions: health.StoreMessages(Health{}.conditionsOf(e)),
	}
	if e.State == catalog.Deleted {
		info.KeptUntil = keptUntil(e.DeletedAt)
	}
	return info
}

func keptUntil(since time.Time) int64 { return since.Add(catalog.KeepDeleted).Unix() }

// describe returns all that may be shown of an entry, without its use. It returns nil if the entry is no store.
func (s *Service) describe(e *catalog.Entry) *adminpb.StoreInfo {
	if e == nil || tombstone(e) {
		return nil
	}
	info := summary(e)
	info.Authorities = certificates(e.ClientCA)
	if chain := certificates(e.ServerCert); len(chain) > 0 {
		info.ServerCertificate = chain[0]
	}
	for _, r := range e.Retired {
		if !r.Due {
			info.Retired = append(info.Retired, &adminpb.StoreRetired{Location: r.Location, KeptUntil: keptUntil(r.Since), Incomplete: r.Filling})
		}
	}
	if e.Location != "" {
		data, backup := s.host.Describe(e)
		info.DataFlags, info.BackupFlags = validAll(data), validAll(backup)
	}
	return info
}

func use(stats map[string]Stats, name string) *adminpb.StoreUse {
	st, ok := stats[name]
	if !ok {
		return nil
	}
	if st.BackupFailing && st.LastError == "" {
		st.LastError = "the store's backup fails: see the host's log"
	}
	return &adminpb.StoreUse{
		Loaded: st.Loaded, Connections: int64(st.Connections), Revision: st.Revision, Keys: st.Keys, Bytes: st.Bytes, Quota: st.Quota,
		Alarms: st.Alarms, Requests: st.Requests, Writes: st.Writes, LastError: valid(st.LastError),
	}
}

// valid makes text fit a string of protobuf. Otherwise one store's binary key, quoted in an error, would fail the list of all stores.
func valid(text string) string { return strings.ToValidUTF8(text, "\ufffd") }

func validAll(texts []string) (list []string) {
	for _, text := range texts {
		list = append(list, valid(text))
	}
	return list
}

// certificates describes the certificates in PEM text.
func certificates(text string) (list []*adminpb.StoreCertificate) {
	for _, cert := range ParseCertificates(text) {
		list = append(list, &adminpb.StoreCertificate{
			Subject: valid(cert.Subject.String()), Expires: cert.NotAfter.Unix(), Sha256: fmt.Sprintf("%x", sha256.Sum256(cert.Raw)),
		})
	}
	return list
}

// ParseCertificates returns the certificates in the PEM text of an entry.
func ParseCertificates(text string) (list []*x509.Certificate) {
	for block, rest := pem.Decode([]byte(text)); block != nil; block, rest = pem.Decode(rest) {
		if cert, err := x509.ParseCertificate(block.Bytes); err == nil {
			list = append(list, cert)
		}
	}
	return list
}

// Health is what a host knows about itself.
type Health struct {
	// Conditions has the list of each store that has any. The name "" stands for the host itself.
	Conditions map[string][]condition.Condition
	// FreeDisk is in bytes. It is nil if it is unknown, as on Postgres.
	FreeDisk *int64
	// BackupAges and BackedUp are those of adminpb.HostInfo.
	BackupAges map[string]int64
	BackedUp   *int64
}

// Command returns the words of "keelson store VERB STORE", for a remedy.
func Command(verb, store string, flags ...string) []string {
	return append([]string{"keelson", "store", verb, store}, flags...)
}

// Call returns a step that runs such a command.
func Call(purpose, verb, store string, flags ...string) remedy.Step {
	return remedy.Call(purpose, Command(verb, store, flags...)...)
}

// ServerFiles returns flags for a remedy. The names have the store, so that a pasted command cannot take another store's files.
func ServerFiles(store string) []string {
	return []string{"--server-cert-file=new-" + store + ".crt", "--server-key-file=new-" + store + ".key"}
}

// conditionsOf returns the conditions of a store, each name once, and without harmful ways. The entry may be newer than the host's.
func (h Health) conditionsOf(e *catalog.Entry) []condition.Condition {
	list := Conditions(e)
	for i := range list {
		list[i].Store = e.Name
	}
	for _, c := range h.Conditions[e.Name] {
		if i := slices.IndexFunc(list, func(o condition.Condition) bool { return o.Name == c.Name }); i >= 0 {
			list[i].Since = c.Since
		} else {
			list = append(list, c)
		}
	}
	withHost := slices.Concat(list, h.Conditions[""])
	health.DropHarmful(withHost)
	return withHost[:len(list)]
}

// setConditions keeps advice apart, because scripts take each condition for a fault.
func setConditions(info *adminpb.StoreInfo, all []condition.Condition) {
	info.Conditions = nil
	for _, m := range health.StoreMessages(all) {
		if m.Severity == string(condition.Advice) {
			info.Advice = append(info.Advice, m)
		} else {
			info.Conditions = append(info.Conditions, m)
		}
	}
}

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
	here, conditions := c.service.host.Stats(), c.service.host.Health().Conditions
	for name, list := range conditions {
		for _, held := range list {
			ch <- prometheus.MustNewConstMetric(conditionDesc, prometheus.GaugeValue, 1, string(held.Name), name)
			if held.Name == condition.BackupBehind && !here[name].Loaded {
				ch <- prometheus.MustNewConstMetric(backupDesc, prometheus.GaugeValue, 1, name)
			}
		}
	}
	for name, stats := range here {
		if !stats.Loaded {
			ch <- prometheus.MustNewConstMetric(upDesc, prometheus.GaugeValue, 0, name)
			continue
		}
		behind := func(c condition.Condition) bool { return c.Name == condition.BackupBehind }
		stats.BackupFailing = stats.BackupFailing || slices.ContainsFunc(conditions[name], behind)
		loaded++
		for promise, e := range stats.Promises.Despite(slices.Concat(conditions[name], conditions[""])) {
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
