package usage

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// world is a service whose counters are fed by the test.
type world struct {
	*Counters
	t       testing.TB
	service *Service
	ix      *mvcc.Index
	inUse   int64
	rev     int64
}

func newWorld(t testing.TB) *world {
	w := &world{Counters: NewCounters(machine.Machine{}), t: t, ix: mvcc.NewIndex()}
	t.Cleanup(w.Close)
	w.service = New(Options{
		Store: w, Counters: w.Counters, QuotaBytes: 1 << 30,
		Members: func() []*pb.Member { return nil }, Leader: func() uint64 { return 0 },
		Size:    func(context.Context) (int64, int64, error) { return w.inUse, w.inUse, nil },
		Backups: func() (_, _ *usagepb.BackupState) { return nil, nil },
	})
	return w
}

func (w *world) Index() *mvcc.Index                                { return w.ix }
func (w *world) Linearizable(context.Context) (*mvcc.Index, error) { return w.ix, nil }
func (w *world) RetentionStats() sqllog.Kept                       { return sqllog.Kept{} }

// write reports a change. version is 1 for a new key, and 0 for a deletion. An earlier version had the same size.
func (w *world) write(key, value string, version int64) {
	w.rev++
	e := &mvcc.Event{Key: key, Value: []byte(value), Main: w.rev, Size: int32(len(value)), Count: version}
	if version != 1 {
		e.Replaces = &mvcc.Version{Size: e.Size, Count: 1}
	}
	w.Observe(sqllog.Update{Kind: sqllog.Committed, Events: []*mvcc.Event{e}})
}

func (w *world) activity(r *usagepb.ActivityRequest) *usagepb.ActivityResponse {
	resp, err := w.service.Activity(w.t.Context(), r)
	if err != nil {
		w.t.Fatal(err)
	}
	return resp
}

func object(manager string, at time.Time) string {
	return fmt.Sprintf(`{"metadata":{"managedFields":[{"manager":%q,"time":%q}]}}`, manager, at.UTC().Format(time.RFC3339))
}

func TestCulprits(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w := newWorld(t)
		for i := range 200 {
			w.write("/registry/configmaps/shop/a", object("looper", time.Now()), 2)
			w.write(fmt.Sprint("/registry/secrets/shop/a", i), object("maker", time.Now()), 1)
			w.write(fmt.Sprint("/registry/secrets/shop/b", i), "k8s:enc:aescbc:v1:key:x", 1)
			time.Sleep(50 * time.Millisecond)
		}
		w.write("/registry/pods/shop/a", object("earlier", time.Now().Add(-time.Hour)), 2)
		a := w.activity(&usagepb.ActivityRequest{Limit: 2})
		secrets, hot := a.Prefixes[0], a.HotKeys[0]
		if string(secrets.Group.Resource) != "secrets" || secrets.NewKeys != 400 || !slices.Equal(secrets.WritesSeries, []int64{200, 200, 0}) ||
			string(secrets.Managers.Managers[0].Name) != "maker" || secrets.Managers.Encrypted == 0 || secrets.Managers.Sampled > 120 {
			t.Errorf("the busiest prefix is %v", secrets)
		}
		if m := hot.Managers.Managers[0]; string(hot.Key.Name) != "a" || hot.Writes != 200 || string(m.Name) != "looper" || m.Uncertain != 0 {
			t.Errorf("the hottest key is %v", hot)
		}
		if a.WindowMs != 10_000 || a.Total.Writes != 601 || a.Other.Writes != 1 {
			t.Errorf("got %d and %d other writes in %d ms", a.Total.Writes, a.Other.Writes, a.WindowMs)
		}
		pods := w.activity(&usagepb.ActivityRequest{Prefix: []byte("/registry/pods/shop/")})
		if len(pods.Prefixes) != 1 || len(pods.HotKeys) != 1 || pods.Prefixes[0].Managers.Managers[0].Uncertain != 1 {
			t.Errorf("got %v, want only the pod, whose manager is uncertain", pods)
		}

		time.Sleep(4 * time.Minute)
		if short, long := w.activity(&usagepb.ActivityRequest{}), w.activity(&usagepb.ActivityRequest{WindowMs: keptMS}); short.Total.Writes != 0 ||
			len(short.HotKeys) != 0 || long.Total.Writes != 601 {
			t.Errorf("after 4 minutes, the last minute has %d writes and the last five have %d", short.Total.Writes, long.Total.Writes)
		}
	})
}

// TestIdle checks that idle counters give their memory back, and have no timer.
func TestIdle(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w := newWorld(t)
		for range 2 {
			w.write("k", "v", 1)
			w.Synced(time.Millisecond)
			w.Called(Client{}, Traffic{Requests: 1}, time.Now())
			time.Sleep(keptMS * time.Millisecond)
			if a := w.activity(&usagepb.ActivityRequest{WindowMs: keptMS}); a.Total.Writes != 1 || len(a.Clients) != 1 {
				t.Errorf("forgotten too early: %v", a)
			}
			synctest.Sleep(2 * time.Minute)
			if w.timer != nil || w.writes.recent != nil || w.clients.recent != nil || w.syncs.recent != nil {
				t.Errorf("idle counters have %+v", w.Counters)
			}
		}
	})
}

// TestFlood checks that the counted names are limited, and that a busy prefix and client are found even if they come when the tables are
// full.
func TestFlood(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w, long := newWorld(t), strings.Repeat("x", 2*maxName)
		for i := range 10_000 {
			w.write(fmt.Sprintf("%d%s/a", i, long), "", 2)
			w.Called(Client{User: fmt.Sprint(i, long)}, Traffic{Requests: 1}, time.Now())
			if i >= 5000 && i%10 == 0 {
				w.write("busy/a", "", 2)
				w.Called(Client{User: "busy"}, Traffic{Requests: 1}, time.Now())
			}
		}
		a := w.activity(&usagepb.ActivityRequest{})
		if len(a.Prefixes) != maxRows || len(a.Clients) != maxRows || len(a.HotKeys) > sketchKeys ||
			len(a.Prefixes[1].Group.Prefix) != maxName || !a.Prefixes[1].Group.Cut || len(a.Clients[1].User) != maxName {
			t.Errorf("got %d prefixes, %d clients and %d keys, or a name that is too long", len(a.Prefixes), len(a.Clients), len(a.HotKeys))
		}
		if a.Prefixes[0].Writes != 500 || a.Clients[0].Requests != 500 || string(a.HotKeys[0].Key.Prefix) != "busy/a" {
			t.Errorf("the busiest are %v, %v and %v", a.Prefixes[0], a.Clients[0], a.HotKeys[0])
		}
		if rest := int64(10_000 - maxRows + 1); a.Other.Writes != rest || a.OtherClients.Requests != rest {
			t.Errorf("the others have %d writes and %d requests, want %d", a.Other.Writes, a.OtherClients.Requests, rest)
		}
	})
}

func TestHotKeyError(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		const changes = 30_000
		w, exact := newWorld(t), map[string]int64{}
		keys := rand.NewZipf(rand.New(rand.NewPCG(testseed.For(t), 0)), 1.1, 5, 5000)
		for i := range changes {
			key := fmt.Sprint(keys.Uint64() + uint64(i/10_000)*20) // the hot keys move
			exact[key]++
			if w.write(key, "", 2); i%250 == 0 {
				time.Sleep(time.Second)
			}
		}
		a := w.activity(&usagepb.ActivityRequest{WindowMs: keptMS})
		if a.HotKeyError == 0 || a.HotKeyError > changes/(sketchKeys+1) {
			t.Errorf("the error is %d", a.HotKeyError)
		}
		for _, k := range a.HotKeys {
			if n := exact[string(k.Key.Prefix)]; n < k.Writes || n > k.Writes+k.Error {
				t.Errorf("%v has %d changes", k, n)
			}
			delete(exact, string(k.Key.Prefix))
		}
		for key, n := range exact {
			if n > a.HotKeyError {
				t.Errorf("the key %s is missing, with %d changes", key, n)
			}
		}
	})
}

func TestGrowth(t *testing.T) {
	for name, c := range map[string]struct {
		version, size int64
		compacts      bool
		fills         bool
	}{
		"a sawtooth":                  {version: 2, size: 1e5, compacts: true},
		"updates without compactions": {version: 2, size: 1e5, fills: true},
		"new keys":                    {version: 1, size: 1e5, compacts: true, fills: true},
		"updates that outrun the next compaction": {version: 2, size: 1e7, compacts: true, fills: true},
	} {
		simtime.Test(t, func(t *testing.T) {
			w := newWorld(t)
			e := &mvcc.Event{Key: "k", Size: int32(c.size), Count: c.version, Replaces: &mvcc.Version{Size: int32(c.size)}}
			for second := 1; second <= 700; second++ {
				compacts := c.compacts && second%300 == 0
				if compacts {
					w.ix.Compact = int64(second)
				}
				w.Observe(sqllog.Update{Kind: sqllog.Committed, Events: []*mvcc.Event{e}, Compacted: compacts})
				time.Sleep(time.Second)
			}
			o, err := w.service.Overview(t.Context(), &usagepb.OverviewRequest{})
			want := int64(0)
			if c.fills {
				want = (1 << 30) / c.size
			}
			if got := o.GetGrowth().GetFullInMs() / 1000; err != nil || got < want*99/100 || got > want {
				t.Errorf("%s: full in %d s, want %d (%v)", name, got, want, err)
			}
		})
	}
}

func TestSyncTime(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w := newWorld(t)
		for took, n := range map[time.Duration]int{900 * time.Microsecond: 97, 40 * time.Millisecond: 2, 48 * time.Hour: 1} {
			for range n {
				w.Synced(took)
			}
		}
		if got := w.syncs.report(windowOf(time.Now().UnixMilli(), keptMS)); got.Count != 100 || got.MedianUs != 1000 || got.P99Us != 50_000 {
			t.Errorf("got %v", got)
		}
	})
}

// TestLabels checks that the labels are limited, that a busy prefix gets one, and that no counter goes down.
func TestLabels(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w, registry, last := newWorld(t), prometheus.NewPedanticRegistry(), map[string]float64{}
		registry.MustRegister(&Collector{Counters: w.Counters, Index: w.Index, NamePrefixes: true})
		for round := range 5 {
			for i := range 150 {
				w.write(fmt.Sprintf("\xff%d-%d/k", round, i), "", 1)
			}
			for range 10 {
				w.write("/registry/minions/n", "", 2)
			}
			families, err := registry.Gather()
			if err != nil {
				t.Fatal(err)
			}
			for _, f := range families {
				if len(f.Metric) > maxLabels+1 {
					t.Errorf("%s has %d series", f.GetName(), len(f.Metric))
				}
				for _, m := range f.Metric {
					name := f.GetName() + " " + m.Label[0].GetValue() + " " + m.Label[1].GetValue()
					if m.Counter.GetValue() < last[name] {
						t.Errorf("%s went down", name)
					}
					last[name] = m.Counter.GetValue()
				}
			}
		}
		if got := last["keelson_prefix_writes_total /registry/minions/ nodes"]; got != 40 {
			t.Errorf("the busy prefix has %v writes, want the 40 after the first scrape", got)
		}
	})
}

// TestNoAllocations checks that counting a known name allocates nothing.
func TestNoAllocations(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w := newWorld(t)
		who := Client{"user", Origin{Certificate: "apiserver", Address: netip.IPv6Loopback()}}
		stream := w.OpenStream(who)
		defer stream.Close()
		u := sqllog.Update{Kind: sqllog.Committed, Events: []*mvcc.Event{{Key: "/t/pods/a/b", Count: 2}}}
		if n := testing.AllocsPerRun(100, func() {
			w.Observe(u)
			w.Called(who, Traffic{Requests: 1}, time.Now())
			w.Synced(time.Millisecond)
			stream.Add(Traffic{ReadBytes: 1})
		}); n != 0 {
			t.Errorf("counting allocates %v times", n)
		}
	})
}
