package quota

import (
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/dustin/go-humanize"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Guard holds one server's state for the quotas of one store. The zero Guard is ready for use.
type Guard struct {
	rates                           rates
	bytes, keys, writeRate, delayed atomic.Int64
}

// Refusal counts err and returns the client's error, if err is a *mvcc.QuotaError. Otherwise it returns nil.
//
// etcd's clients do not repeat a write after RESOURCE_EXHAUSTED. They recognise the alarm NOSPACE by its text, which this error does
// not have. The text does not tell the use, because the client may be unable to read the whole prefix.
func (g *Guard) Refusal(err error) error {
	e, ok := errors.AsType[*mvcc.QuotaError](err)
	if !ok {
		return nil
	}
	count, limit := &g.bytes, Size(e.Quota.Bytes)
	if e.OfKeys {
		count, limit = &g.keys, units.Count(e.Quota.Keys, "key")
	}
	count.Add(1)
	remedy := "delete keys there, or raise the limit with keelson quota set"
	if e.Encrypted {
		remedy = "this object is encrypted, so even its deletion needs space: raise the limit above the use in keelson quota list " +
			"with keelson quota set, or first delete Secrets, ConfigMaps or events there"
	}
	return status.Errorf(codes.ResourceExhausted, "keelson: quota exceeded: %s may hold at most %s: %s", describe(&e.Quota, e.Scope), limit, remedy)
}

// describe names a scope in an error. A child can be as long as a key, and gRPC limits the length of an error.
func describe(q *mvcc.Quota, scope string) string {
	if q.Exact {
		return fmt.Sprintf("the key %.256q", scope)
	}
	if !q.Each {
		return fmt.Sprintf("the prefix %.256q", scope)
	}
	return fmt.Sprintf("%.256q, like each child of %.256q,", scope, q.Prefix)
}

// Size returns a limit in the unit in which it was probably given. The result is exact, and units.ParseSize reads it.
func Size(n int64) string {
	for _, u := range []struct {
		bytes int64
		name  string
	}{
		{humanize.TiByte, "TiB"}, {humanize.TByte, "TB"}, {humanize.GiByte, "GiB"}, {humanize.GByte, "GB"},
		{humanize.MiByte, "MiB"}, {humanize.MByte, "MB"}, {humanize.KByte, "kB"}, {humanize.KiByte, "KiB"},
	} {
		if n != 0 && n%u.bytes == 0 {
			return fmt.Sprintf("%d%s", n/u.bytes, u.name)
		}
	}
	return fmt.Sprintf("%dB", n)
}

// Register adds the metrics to r. The function returns the store's current index.
func (g *Guard) Register(r prometheus.Registerer, index func() *mvcc.Index) error {
	counter := func(o prometheus.CounterOpts, n *atomic.Int64) error {
		return r.Register(prometheus.NewCounterFunc(o, func() float64 { return float64(n.Load()) }))
	}
	refusals := func(limit string, n *atomic.Int64) error {
		return counter(prometheus.CounterOpts{
			Name: "keelson_quota_refusals_total", Help: "The number of writes that this server has rejected because they would exceed a prefix quota.",
			ConstLabels: prometheus.Labels{"limit": limit},
		}, n)
	}
	return errors.Join(
		refusals("bytes", &g.bytes), refusals("keys", &g.keys), refusals("write_rate", &g.writeRate),
		counter(prometheus.CounterOpts{
			Name: "keelson_quota_delayed_writes_total", Help: "The number of writes that were delayed by the write rate limit of a quota.",
		}, &g.delayed),
		r.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "keelson_quotas", Help: "The number of prefix quotas that are set."},
			func() float64 { return float64(index().QuotaCount()) })),
	)
}
