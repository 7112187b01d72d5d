package usage

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func (w *world) apply(requests ...any) {
	b, results := mvcc.Evaluate(w.ix, mvcc.Env{}, requests)
	for _, r := range results {
		if r.Err != nil {
			w.t.Fatal(r.Err)
		}
	}
	end := w.ix.End
	end.Position += int64(len(b.Entries()))
	w.ix = b.Index(end)
}

func put(key string, size int) any {
	return &pb.PutRequest{Key: []byte(key), Value: make([]byte, size)}
}

// fill adds n keys. The format gets the number of the key.
func (w *world) fill(format string, n int) {
	for batch := range slices.Chunk(rand.New(rand.NewPCG(1, 1)).Perm(n), 1000) {
		var requests []any
		for _, i := range batch {
			requests = append(requests, put(fmt.Sprintf(format, i), i%100))
		}
		w.apply(requests...)
	}
}

func (w *world) space(r *usagepb.SpaceRequest) *usagepb.SpaceResponse {
	resp, err := w.service.Space(w.t.Context(), r)
	if err != nil {
		w.t.Fatal(err)
	}
	return resp
}

func TestSpaceLevels(t *testing.T) {
	w := newWorld(t)
	for i, key := range []string{
		"flat", "/app/jobs/1/a", "/tenant/namespaces/shop", "/tenant/pods/shop/a", "/registry/minions/n", "/registry/pods/shop/a", "/registry/pods/\xff/b",
	} {
		w.apply(put(key, 100*i))
	}
	for prefix, want := range map[string]string{
		"": "RESOURCE /registry/pods/ pods, RESOURCE /registry/minions/ nodes, RESOURCE /tenant/pods/ pods, " +
			"RESOURCE /tenant/namespaces/ namespaces, PATH /app/jobs/, KEY flat",
		"/registry/pods/":      "NAMESPACE /registry/pods/\xff/ pods \xff, NAMESPACE /registry/pods/shop/ pods shop",
		"/registry/pods/shop/": "KEY /registry/pods/shop/a pods shop a",
		"/registry/minions/":   "KEY /registry/minions/n nodes  n",
		"/app/jobs/":           "PATH /app/jobs/1/",
	} {
		var rows []string
		for _, r := range w.space(&usagepb.SpaceRequest{Prefix: []byte(prefix)}).Rows {
			g := r.Group
			rows = append(rows, strings.TrimSpace(fmt.Sprintf("%s %s %s %s %s", g.Kind.String()[len("KIND_"):], g.Prefix, g.Resource, g.Namespace, g.Name)))
		}
		if got := strings.Join(rows, ", "); got != want {
			t.Errorf("under %q\n got %q\nwant %q", prefix, got, want)
		}
	}
	for _, r := range []*usagepb.SpaceRequest{{Limit: -1}, {Limit: maxSpaceRows + 1}, {By: byGroup}, {Depth: 1}, {By: usagepb.SpaceRequest_BY_PATH}} {
		if _, err := w.service.Space(t.Context(), r); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%v: %v", r, err)
		}
	}
}

// TestSpaceAgainstModel compares the one walk with sums in a map, for keys whose groups nest.
func TestSpaceAgainstModel(t *testing.T) {
	w, random, model := newWorld(t), rand.New(rand.NewPCG(testseed.For(t), 0)), map[string]amount{}
	parts := []string{"/", "/", "/", "a", "b", "registry/", "pods/", "x.io/", "\xff"}
	for range 3000 {
		key := ""
		for range 1 + random.IntN(6) {
			key += parts[random.IntN(len(parts))]
		}
		was, size := model[key], random.IntN(50)
		now := amount{keys: 1, bytes: int64(len(key) + size), old: was.old + was.keys, oldBytes: was.oldBytes + was.bytes}
		if was.keys == 1 && size < 20 {
			w.apply(&pb.DeleteRangeRequest{Key: []byte(key)})
			now = amount{old: now.old + 1, oldBytes: now.oldBytes + int64(len(key))}
		} else {
			w.apply(put(key, size))
		}
		model[key] = now
	}
	for _, by := range []usagepb.SpaceRequest_By{byGroup, usagepb.SpaceRequest_BY_LEVEL, usagepb.SpaceRequest_BY_KEY, usagepb.SpaceRequest_BY_PATH} {
		for _, q := range []spaceQuery{{limit: 1}, {limit: 7}, {limit: 5000}, {prefix: "/", limit: 9}, {prefix: "\xff", limit: 3}} {
			q.by, q.depth = by, 3
			sums := map[string]spaceRow{}
			for key, a := range model {
				if strings.HasPrefix(key, q.prefix) {
					name, single := q.rowOf(key)
					a.add(sums[name].amount)
					sums[name] = spaceRow{name, single, a}
				}
			}
			want := space{rows: slices.SortedFunc(maps.Values(sums), largerRow)}
			want.cut(min(q.limit, len(want.rows)))
			got, err := measure(t.Context(), w.ix, q, nil)
			if err != nil || !slices.Equal(got.rows, want.rows) || got.other != want.other || got.otherRows != want.otherRows {
				t.Errorf("%+v\n got %+v, %v\nwant %+v", q, got, err, want)
			}
		}
	}
}

// TestSpaceIsShared checks that a store has one walk at a time. Calls have shared a walk if they get the same result.
func TestSpaceIsShared(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.fill("/k/%d", cheapWalk)
		call := spaceCall{query: spaceQuery{limit: 1}, index: w.Index, compact: -1}
		get := func() *space {
			s, err := w.spaces.get(t.Context(), call)
			if err != nil {
				t.Error(err)
			}
			return s
		}
		w.spaces.turn <- struct{}{}
		var results [8]*space
		var calls sync.WaitGroup
		for i := range results {
			calls.Go(func() { results[i] = get() })
		}
		impatient, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := w.spaces.get(impatient, call); err == nil {
			t.Error("a call did not wait for its turn")
		}
		w.spaces.endTurn()
		calls.Wait()
		w.apply(put("new", 1))
		if first := get(); len(slices.Compact(results[:])) != 1 || first != results[0] {
			t.Error("concurrent or repeated calls walked the index again")
		}
		time.Sleep(cheapWalk * reusePerVersion)
		if get().revision != w.ix.Rev {
			t.Error("an old result was used")
		}
		w.apply(put("newer", 1))
		if call.revision = w.ix.Rev; get().revision != w.ix.Rev {
			t.Error("a fresh result lacks a write")
		}
		for call.query.limit = 2; call.query.limit < 2*maxKept; call.query.limit++ {
			get()
		}
		if len(w.spaces.kept) != maxKept {
			t.Errorf("%d results are kept", len(w.spaces.kept))
		}
	})
}

func BenchmarkSpace(b *testing.B) {
	for name, format := range map[string]string{"kubernetes": "/registry/pods/default/pod-%d", "own-paths": "/sessions/%d/a/b/state"} {
		b.Run(name, func(b *testing.B) {
			w := newWorld(b)
			w.fill(format, 1_000_000)
			for b.Loop() {
				w.spaces.forget()
				w.space(&usagepb.SpaceRequest{})
			}
		})
	}
}
