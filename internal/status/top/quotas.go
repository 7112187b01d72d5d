package top

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/kube/keyspace"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// maxAtQuota limits the findings about full prefixes.
const maxAtQuota = 3

// quotas returns the quotas that the user may see.
func (c *Collector) quotas(ctx context.Context, a *answer) ([]*quotapb.QuotaStatus, error) {
	if !a.hasLeader() {
		return nil, nil // the call would wait for one
	}
	ctx, cancel := context.WithTimeout(ctx, c.opts.Timeout)
	defer cancel()
	resp, err := quotapb.NewQuotaClient(a.conn).List(ctx, &quotapb.QuotaListRequest{Children: maxAtQuota, KnowsExact: true})
	return resp.GetQuotas(), err
}

// fullPrefixes names each prefix behind the condition at_quota.
func (e *evidence) fullPrefixes() {
	full := 0
	for _, q := range e.quotas {
		for _, use := range q.GetUse() {
			var has string
			switch limits := q.GetLimits(); {
			case share(use.GetBytes(), limits.GetBytes()) >= health.NearlyFull:
				has = formatBytes(use.GetBytes()) + " of " + formatBytes(limits.GetBytes())
			case share(use.GetKeys(), limits.GetKeys()) >= health.NearlyFull && !limits.GetExact():
				has = fmt.Sprintf("%d of %s", use.GetKeys(), units.Count(limits.GetKeys(), "key"))
			default:
				continue
			}
			if full++; full > maxAtQuota {
				return
			}
			if q.GetLimits().GetExact() {
				e.add("at_quota", e.command("keelson", "quota", "list"), "The key %q has used %s, and writes beyond its quota fail: shrink it, or raise the quota.", use.GetPrefix(), has)
			} else {
				e.add("at_quota", e.command("keelson", "quota", "list"), "The prefix %q has used %s, and writes beyond its quota fail: delete keys there, or raise the quota.", use.GetPrefix(), has)
			}
		}
	}
}

// suggestion is one limit for a prefix, or for an exact key.
type suggestion struct {
	exact                  bool
	bytes, keys, writeRate float64
}

// vital reports whether a quota of this key or prefix could stop Kubernetes, because no reserve would apply.
func vital(prefix Name) bool {
	_, ok := keyspace.ReserveOf(string(prefix))
	return ok
}

// quotaCommand returns the command that sets a limit. The command replaces the quota, so it repeats the other limits.
// It returns "" if the limit is that low already.
func (e *evidence) quotaCommand(prefix Name, s suggestion) string {
	if prefix == "" || e.Restricted { // only root sets quotas
		return ""
	}
	var old *quotapb.QuotaLimits
	for _, q := range e.quotas {
		if limits := q.GetLimits(); Name(limits.GetPrefix()) == prefix && !limits.GetEach() && limits.GetExact() == s.exact {
			old = limits
		}
	}
	var limits []string
	if s.exact {
		limits = append(limits, "--exact")
	}
	for _, l := range []struct {
		flag, unit string
		old        int64
		new        float64
	}{{"--bytes", "", old.GetBytes(), s.bytes}, {"--keys", "", old.GetKeys(), s.keys}, {"--write-rate", "/s", old.GetWriteRate(), s.writeRate}} {
		text := roundSize(l.new)
		if l.flag == "--keys" {
			text = strconv.FormatInt(int64(l.new), 10)
		}
		rounded, _ := units.ParseSize(text)
		switch {
		case l.new > 0 && l.old > 0 && l.old <= rounded:
			return ""
		case l.new > 0:
			limits = append(limits, l.flag, text+l.unit)
		case l.old > 0:
			limits = append(limits, l.flag, strconv.FormatInt(l.old, 10)+l.unit)
		}
	}
	if prefix[0] == '-' {
		return remedy.Words(slices.Concat([]string{"keelson", "quota", "set"}, limits, e.flags, []string{"--", string(prefix)})).String()
	}
	return e.command(append([]string{"keelson", "quota", "set", string(prefix)}, limits...)...)
}

// roundSize returns a size as a flag takes it, rounded up to two digits and to at least 1kB.
func roundSize(n float64) string {
	step := math.Pow(10, max(3, math.Floor(math.Log10(max(n, 1)))-1))
	n = max(1, math.Ceil(n/step)) * step
	unit := min(int(math.Log10(n)+1e-9)/3, 4)
	return fmt.Sprintf("%g%s", n/math.Pow(1000, float64(unit)), []string{"B", "kB", "MB", "GB", "TB"}[unit])
}
