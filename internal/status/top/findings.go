package top

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/server/remedy"
)

// The thresholds of the findings that are no conditions.
const (
	stillActive   = 10 * time.Second // a loop that has paused for longer has ended
	minLoopWrites = 30               // of one key in the window
	minNewKeys    = 50               // of one prefix in the window
	minRecentKeys = 10               // new keys within stillActive
	kubeLoopRate  = 2                // writes a second; a leader renews its lease every two seconds
	loopRate      = 100              // the same outside of Kubernetes, where a key may be a counter
	loopBytes     = 1e6              // bytes a second that make any key a loop
	maxLoops      = 3
)

// evidence is what findings are drawn from.
type evidence struct {
	*Report
	answers []*answer
	quotas  []*quotapb.QuotaStatus
	floods  []*flood
	flags   []string // see Options.Flags
	found   []Finding
}

// findings returns what is wrong. What stops the store comes first, then the culprits, then what they or others have caused.
func (e *evidence) findings() []Finding {
	e.found = []Finding{}
	all := e.conditions()
	urgent := slices.IndexFunc(all, func(c condition.Condition) bool { return c.Severity() != condition.Critical })
	if urgent < 0 {
		urgent = len(all)
	}
	e.addConditions(all[:urgent])
	e.newKeys()
	e.loops()
	e.addConditions(all[urgent:])
	return e.found
}

func (e *evidence) add(kind, command, format string, args ...any) {
	e.found = append(e.found, Finding{Kind: kind, Severity: condition.Warning, Text: fmt.Sprintf(format, args...), Command: command})
}

func (e *evidence) command(words ...string) string {
	return remedy.Words(slices.Concat(words, e.flags)).String()
}

// writer returns the subject of a sentence about writes.
func writer(managers []Name, note string) string {
	switch {
	case len(managers) == 0:
		return "A client"
	case note == managersUncertain:
		return "Probably " + managers[0].String()
	}
	return managers[0].String()
}

func (e *evidence) newKeys() {
	for _, f := range e.floods {
		command, remedy := "", "stop it, or cap the prefix near its present size"
		switch {
		case vital(f.where.Prefix):
			remedy = "stop it, because a quota there could stop Kubernetes"
		case f.cut || f.where.Bytes == 0:
		case f.ManagersNote == managersEncrypted: // a limit of bytes could refuse the update that begins a deletion
			command = e.quotaCommand(f.where.Prefix, suggestion{keys: float64(f.where.Keys)})
		default:
			command = e.quotaCommand(f.where.Prefix, suggestion{bytes: float64(f.where.Bytes)})
		}
		e.add("new_keys", command, "%s adds %s keys a second to %s: %s.",
			writer(f.Managers, f.ManagersNote), formatRate(f.NewKeys), prefixText(f.where.Prefix), remedy)
	}
}

func (e *evidence) loops() {
	a, loops := e.answers[0], 0
	for _, k := range a.activity.GetHotKeys() {
		// The loop may have begun within the window.
		r := rateOf(k.GetWrites(), k.GetBytes(), max(1, min(e.WindowSeconds, a.age(k.GetFirstUnixMs()))))
		managers, note := managersOf(k.GetManagers(), k.GetKey())
		foreign := len(k.GetKey().GetResource()) > 0 && !byKubernetes(managers)
		fast := r.Writes >= loopRate || r.Bytes >= loopBytes || foreign && r.Writes >= kubeLoopRate
		if !fast || k.GetWrites() < minLoopWrites || a.age(k.GetLastUnixMs()) > stillActive.Seconds() || loops == maxLoops {
			continue
		}
		loops++
		key, command := Name(k.GetKey().GetPrefix()), ""
		remedy := "or slow it down"
		switch {
		case vital(key):
			remedy = "because a quota there could stop Kubernetes"
		case note == managersEncrypted:
			remedy = "because a write rate could keep an encrypted object from being deleted"
		case !k.GetKey().GetCut(): // the limit allows one write a second, or a tenth of the writes if that is less
			command = e.quotaCommand(key, suggestion{exact: true, writeRate: r.Bytes / max(r.Writes, 10)})
		}
		e.add("hot_key", command, "%s rewrites %s %s times a second: fix its loop, %s.",
			writer(managers, note), key, formatRate(float64(k.GetWrites())/e.WindowSeconds), remedy)
	}
}

// The code below shows the servers' conditions as findings.

func (e *evidence) conditions() []condition.Condition {
	var overviews []*usagepb.OverviewResponse
	for _, a := range e.answers {
		overviews = append(overviews, a.overview)
	}
	return health.Join(overviews...)
}

// addConditions leaves the advice to keelson status. Only that command sees all machines, and so knows which steps are safe.
func (e *evidence) addConditions(all []condition.Condition) {
	for _, c := range all {
		if c.Name == condition.NoBackup { // the head of the report says so
			continue
		}
		if len(e.Servers) > 1 && (!c.Name.Kind().OfStore || len(c.Servers) < len(e.answers)) {
			c.Text += " (reported by " + remedy.List(c.Servers) + ")"
		}
		e.found = append(e.found, Finding{
			Kind: cmp.Or(c.Name.Kind().InTop, string(c.Name)), Condition: c.Name, Severity: c.Severity(),
			Text: oneLine(remedy.Capital(c.Text) + "."), Command: e.command("keelson", "status"),
		})
	}
}

func oneLine(text string) string { return human.Escape(strings.ReplaceAll(text, "\n", " ")) }

const (
	maxFloods     = 3                      // prefixes that are looked at closely
	sampleSize    = 500                    // changes that show where new keys are
	sampleTimeout = 500 * time.Millisecond // without a sample, a flood is named by its resource
)

// byKubernetes reports whether the first manager is part of Kubernetes. Those write thousands of times in an ordinary rollout.
func byKubernetes(managers []Name) bool {
	return len(managers) > 0 && slices.Contains([]Name{"kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "k3s"}, managers[0])
}

// flood is a prefix that keeps gaining keys.
type flood struct {
	Writes       // of the whole resource or path
	where  Space // the narrowest prefix that has most of the new keys
	cut    bool  // the server knows only the beginning of the prefix
}

// floods returns the prefixes that keep gaining keys, the fastest first.
func (c *Collector) floods(ctx context.Context, r *Report, a *answer) []*flood {
	var suspects []*flood
	for _, p := range a.activity.GetPrefixes() {
		w := writesOf(p, a.activity)
		if w.NewKeys*r.WindowSeconds >= minNewKeys && (unusual(w, p.GetGroup()) || fills(r, w, a.overview)) {
			suspects = append(suspects, &flood{Writes: w, cut: p.GetGroup().GetCut()})
		}
	}
	slices.SortStableFunc(suspects, func(a, b *flood) int { return cmp.Compare(b.gain(), a.gain()) })
	found := inParallel(suspects[:min(len(suspects), maxFloods)], func(f *flood) *flood {
		prefix := f.Prefix
		if keys, err := c.newKeys(ctx, prefix, r.Time.Add(-stillActive)); len(keys) >= minRecentKeys {
			prefix = narrow(prefix, keys)
		} else if err == nil {
			return nil
		}
		f.where.Prefix = prefix
		return f
	})
	return slices.DeleteFunc(found, func(f *flood) bool { return f == nil })
}

// weigh fills in the space of the floods. It asks only for what the report lacks, because the server walks its index each time.
func (c *Collector) weigh(ctx context.Context, floods []*flood, known []Space) {
	for _, f := range floods {
		if i := slices.IndexFunc(known, func(s Space) bool { return s.Prefix == f.where.Prefix && !s.IsKey }); i >= 0 {
			f.where = known[i]
		} else if s, err := c.space(ctx, Query{Prefix: f.where.Prefix, Limit: 1}); err == nil { // else no quota is suggested
			f.where = s
		}
	}
}

// gain estimates the bytes a second that new keys add.
func (w Writes) gain() float64 { return w.Bytes * share(w.NewKeys, w.Writes) }

// fills reports whether the new keys of a prefix would soon fill the store.
func fills(r *Report, w Writes, o *usagepb.OverviewResponse) bool {
	return health.FullSoon(o) && w.gain()*health.Soon.Seconds() > float64(r.Store.QuotaBytes-r.Store.BytesInUse)
}

// unusual reports whether a prefix of this kind should not keep gaining keys.
func unusual(w Writes, g *usagepb.KeyGroup) bool {
	// Events expire by themselves. Outside of Kubernetes, nothing says what is usual.
	return len(g.GetResource()) > 0 && string(g.GetResource()) != "events" && !byKubernetes(w.Managers)
}

// newKeys returns keys below a prefix that were created after a time, and still exist. It looks at the newest changes only.
// After an error it returns the keys that it has seen.
func (c *Collector) newKeys(ctx context.Context, prefix Name, since time.Time) (keys []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, sampleTimeout)
	defer cancel()
	stream, err := historypb.NewHistoryClient(c.source).Changes(ctx, &historypb.ChangesRequest{
		Keys:  &historypb.Range{Key: []byte(cmp.Or(prefix, "\x00")), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(string(prefix)))},
		Since: &historypb.Moment{At: &historypb.Moment_UnixMs{UnixMs: since.UnixMilli()}}, NewestFirst: true, Limit: sampleSize, KeysOnly: true,
	})
	deleted := map[string]bool{}
	for err == nil {
		var resp *historypb.ChangesResponse
		resp, err = stream.Recv()
		for _, change := range resp.GetChanges() {
			switch key := string(change.GetKey()); {
			case change.GetVersion() == 0:
				deleted[key] = true
			case change.GetVersion() == 1 && !deleted[key]:
				keys = append(keys, key)
			}
		}
	}
	if errors.Is(err, io.EOF) {
		return keys, nil
	}
	return keys, err
}

// narrow returns the longest path below prefix that has four fifths of the keys. All keys must begin with prefix.
func narrow(prefix Name, keys []string) Name {
	counts := map[string]int{}
	for _, key := range keys {
		if rest, ok := strings.CutPrefix(key, string(prefix)); ok {
			if part, _, ok := strings.Cut(rest, "/"); ok {
				if counts[part]++; counts[part]*5 >= len(keys)*4 {
					return narrow(prefix+Name(part)+"/", keys)
				}
			}
		}
	}
	return prefix
}

// quotas returns the quotas that the user may see.
func (c *Collector) quotas(ctx context.Context, a *answer) ([]*quotapb.QuotaStatus, error) {
	if !a.hasLeader() {
		return nil, nil // the call would wait for one
	}
	ctx, cancel := context.WithTimeout(ctx, c.opts.Timeout)
	defer cancel()
	resp, err := quotapb.NewQuotaClient(a.conn).List(ctx, &quotapb.QuotaListRequest{KnowsExact: true})
	return resp.GetQuotas(), err
}

// suggestion is one limit for a prefix, or for an exact key.
type suggestion struct {
	exact                  bool
	bytes, keys, writeRate float64
}

// vital reports whether a quota of this key or prefix could stop Kubernetes, because no reserve would apply.
func vital(prefix Name) bool {
	_, ok := kube.ReserveOf(string(prefix))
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
		rounded, _ := human.ParseSize(text)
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
