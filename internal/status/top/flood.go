package top

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/server/history/historypb"
)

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
