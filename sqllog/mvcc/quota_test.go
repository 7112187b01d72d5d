package mvcc

import (
	"bytes"
	"compress/flate"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func sized(key string, size int) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: make([]byte, size)}
}

// countUse returns the use of each scope of q, by visiting every key.
func countUse(ix *Index, q *Quota) map[string]use {
	all := map[string]use{}
	for key, v := range ix.Scan(Everything, ix.Rev) {
		if key == q.Prefix || !q.Exact && strings.HasPrefix(key, q.Prefix) {
			all[q.Scope(key)] = all[q.Scope(key)].plus(use{1, int64(len(key)) + int64(v.Size)})
		}
	}
	return all
}

func randomQuotaKey(r *rand.Rand) string {
	key := make([]byte, 1+r.IntN(7))
	for i := range key {
		key[i] = "//aab\xff"[r.IntN(6)]
	}
	return string(key)
}

// randomQuotaWrite returns a request whose operations may overlap in any way, except that a kept value must exist.
func randomQuotaWrite(r *rand.Rand, depth int) any {
	key := randomQuotaKey(r)
	switch n := r.IntN(40); {
	case n < 8 && depth < 2:
		txn := &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte(key), Target: pb.Compare_VERSION}}}
		for range r.IntN(6) {
			txn.Success = append(txn.Success, ops(randomQuotaWrite(r, depth+1))...)
			txn.Failure = append(txn.Failure, ops(randomQuotaWrite(r, depth+1))...)
		}
		return txn
	case n < 12:
		return deleteOf(key)
	case n == 12 && r.IntN(3) == 0:
		return &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(key + "b")}
	case n == 13 && r.IntN(10) == 0:
		return &pb.DeleteRangeRequest{Key: []byte("\xff" + key), RangeEnd: []byte{0}}
	case n == 14 && depth == 0:
		return &pb.TxnRequest{Success: []*pb.RequestOp{keepOp(key), putOp(key+"a", "more"), keepOp(key)}}
	}
	return sized(key, r.IntN(60))
}

// wouldExceed runs a request without quotas, and compares the use before and after.
func wouldExceed(ix *Index, l *testLog, request any) bool {
	free := *ix
	free.quotas = nil
	b, _ := Evaluate(&free, Env{Values: l.values}, []any{request})
	for _, q := range ix.Quotas() {
		before := countUse(ix, &q)
		for name, after := range countUse(b.snapshot(), &q) {
			if after.keys > max(before[name].keys, q.limit().keys) || after.bytes > max(before[name].bytes, q.limit().bytes) {
				return true
			}
		}
	}
	return false
}

// TestQuotaModel checks the uses and the refusals on random requests and quotas, across batches, scrubs and restarts.
func TestQuotaModel(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.For(t), 0))
	ix, l, refused := NewIndex(), newTestLog(), 0
	for round := range 40 {
		var requests []any
		var errs []error
		single, singleLog := ix, &testLog{entries: maps.Clone(l.entries), end: l.end}
		for range 40 {
			request := randomQuotaWrite(r, 0)
			if round > 10 && r.IntN(15) == 0 {
				q := &Quota{Prefix: []string{"", "/", "a", "/a", "/a/", "\xff", "a\xff"}[r.IntN(7)], Each: r.IntN(2) == 0}
				q.Exact = !q.Each && q.Prefix != "" && r.IntN(3) == 0
				if request = q; r.IntN(2) == 0 { // a limit near the use, so that both outcomes are frequent
					u := countUse(single, q)[q.Scope(q.Prefix+"a/")]
					q.Bytes, q.Keys = int64(r.IntN(2))*(u.bytes+int64(r.IntN(200))), int64(r.IntN(2))*(u.keys+int64(r.IntN(6)))
				}
			}
			b, results := Evaluate(single, Env{Values: singleLog.values}, []any{request})
			_, got := errors.AsType[*QuotaError](results[0].Err)
			if want := wouldExceed(single, singleLog, request); got != want && !isQuota(request) || got && len(b.Entries()) > 0 {
				t.Fatalf("%v under %+v: got %v and %d entries, want refused = %v", request, single.Quotas(), results[0].Err, len(b.Entries()), want)
			}
			if got {
				refused++
			}
			requests, errs, single = append(requests, request), append(errs, results[0].Err), b.Index(singleLog.append(b.Entries()))
		}
		b, results := Evaluate(ix, Env{Values: l.values}, append(requests, &pb.CompactionRequest{Revision: single.Rev}))
		for i, want := range errs {
			if fmt.Sprint(results[i].Err) != fmt.Sprint(want) {
				t.Fatalf("%v: got %v in a batch, but %v alone", requests[i], results[i].Err, want)
			}
		}
		var freed []int64
		ix, freed = pruneAll(b.Index(l.append(b.Entries())), 50)
		l.scrub(freed)
		for _, other := range []*Index{ix, l.load(t), restored(t, ix, l.sorted()).load(t)} {
			checkQuotaUse(t, other, single.Quotas())
		}
		if round%2 == 0 {
			ix = l.load(t)
		}
	}
	if refused < 100 || ix.Keys() < 2*maxItems {
		t.Errorf("the test is too weak: %d refusals, %d keys", refused, ix.Keys())
	}
}

func isQuota(request any) bool {
	_, ok := request.(*Quota)
	return ok
}

func checkQuotaUse(t *testing.T, ix *Index, want []Quota) {
	t.Helper()
	if got := ix.Quotas(); !slices.Equal(got, want) {
		t.Fatalf("got the quotas %+v, want %+v", got, want)
	}
	for _, q := range want {
		got := map[string]use{}
		for u := range ix.QuotaUse(&q) {
			if u.Keys > 0 {
				got[u.Range.Start] = use{u.Keys, u.Bytes}
			}
		}
		if want := countUse(ix, &q); !maps.Equal(got, want) {
			t.Fatalf("%+v: got the use %v, want %v", q, got, want)
		}
	}
}

// TestQuotaDeepTree compares the sums with a count, on a tree of three levels that grows and shrinks.
func TestQuotaDeepTree(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.For(t), 0))
	var puts []any
	for range 5000 {
		puts = append(puts, sized(fmt.Sprintf("/%d/%d", r.IntN(30), r.IntN(1000)), r.IntN(50)))
	}
	b, _ := Evaluate(NewIndex(), Env{}, append(puts, &Quota{Prefix: "/", Each: true, Keys: 1e6}, &Quota{Prefix: "/1", Keys: 1e6}))
	ix := b.Index(drivers.End{})
	for i := range 10 {
		checkQuotaUse(t, ix, ix.Quotas())
		for name, u := range countUse(ix, &ix.Quotas()[0]) {
			if s := (scope{name: name}); !ix.keys.atMost(s, u) || ix.keys.atMost(s, u.minus(use{bytes: 1})) || ix.keys.atMost(s, u.minus(use{keys: 1})) {
				t.Fatalf("atMost is wrong about %s, whose use is %v", name, u)
			}
		}
		ix, _ = sequence(t, ix, &pb.DeleteRangeRequest{Key: fmt.Append(nil, "/", i), RangeEnd: fmt.Append(nil, "/", i, "5")}, &pb.CompactionRequest{Revision: ix.Rev + 1})
		ix, _ = pruneAll(ix, 1000)
	}
}

func TestQuotaExact(t *testing.T) {
	exact := Quota{Prefix: "/app", Exact: true, Bytes: 10}
	ix, _ := sequence(t, NewIndex(), &exact, &Quota{Prefix: "/app", Bytes: 100})
	for key, limit := range map[string]int{"/app": 10, "/app-dashboards": 100, "/app/a": 100, "/app\x00": 100} {
		if _, r := sequence(t, ix, sized(key, limit-len(key)), sized(key, limit-len(key)+1)); r[0].Err != nil || r[1].Err == nil {
			t.Errorf("%q: got %v at %d bytes, and %v above", key, r[0].Err, limit, r[1].Err)
		}
	}
	if got, err := DecodeQuota(exact.Encode()); got != exact {
		t.Errorf("decoded %+v, with error %v", got, err)
	}
	if _, err := DecodeQuota(append(appendInts(nil, formExact+1, 1, 1, 1), 'k')); !errors.Is(err, ErrBadEntry) {
		t.Errorf("an unknown form: got %v", err)
	}
}

func TestQuotaChildren(t *testing.T) {
	for _, c := range [][3]string{
		{"/", "/red/pods/a", "/red/"}, {"", "/red/pods/a", "/red/"}, {"/events", "/events/shop/a", "/events/shop/"},
		{"/events/", "/events/shop/a", "/events/shop/"}, {"/nodes/", "/nodes/a", "/nodes/a"}, {"/t-", "/t-1/a", "/t-1/"}, {"/a/", "/a/", "/a/"},
	} {
		if got := (&Quota{Prefix: c[0], Each: true}).Scope(c[1]); got != c[2] {
			t.Errorf("the child of %q that has %q: got %q, want %q", c[0], c[1], got, c[2])
		}
	}
}

// TestQuotaRefusalKeepsBatch checks that a refusal does not restart the batch. A restart would read the kept value again.
func TestQuotaRefusalKeepsBatch(t *testing.T) {
	ix, _ := sequence(t, NewIndex(), sized("kept", 1), &Quota{Prefix: "q", Keys: 1})
	refused := &pb.TxnRequest{Success: ops(sized("free", 1), sized("q1", 1), sized("q2", 1))}
	reads := 0
	b, results := Evaluate(ix, Env{Values: func([]int64) ([][]byte, error) { reads++; return [][]byte{{0}}, nil }},
		[]any{&pb.PutRequest{Key: []byte("kept"), IgnoreValue: true}, refused, refused, refused})
	if e, ok := errors.AsType[*QuotaError](results[3].Err); !ok || e.Scope != "q" || !e.OfKeys || reads != 1 || len(b.Entries()) != 1 {
		t.Errorf("got %v, %d reads and %d entries", results[3].Err, reads, len(b.Entries()))
	}
}

// deflated compresses an object as Kubernetes does, but without a checksum.
func deflated(object string) string {
	b := bytes.NewBuffer(binary.AppendUvarint([]byte("\x00k8s\x01CRC."), uint64(len(object))))
	w, _ := flate.NewWriter(b, flate.BestSpeed)
	w.Write([]byte(object))
	w.Close()
	return b.String()
}

func TestQuotaEncrypted(t *testing.T) {
	put := func(size int) *pb.PutRequest {
		r := sized("k", size)
		copy(r.Value, "k8s:enc:aescbc:v1:key:")
		return r
	}
	_, results := sequence(t, NewIndex(), sized("k", 0), sized("b", 199_998), &Quota{Bytes: 200_000}, put(1001), put(1000), put(2000), put(2001))
	for i, passes := range []bool{false, true, true, false} {
		if err := results[3+i].Err; (err == nil) != passes {
			t.Errorf("put %d: got %v, want passes = %v", i, err, passes)
		}
	}
	created := put(100)
	created.Key = []byte("new")
	for r, want := range map[*pb.PutRequest]bool{put(30): true, put(1500): true, put(5000): false, sized("k", 30): false, created: false} {
		_, results := sequence(t, NewIndex(), sized("k", 0), &Quota{Bytes: 1}, r)
		if e, ok := errors.AsType[*QuotaError](results[2].Err); !ok || e.Encrypted != want {
			t.Errorf("%d bytes in %q: got %#v, want Encrypted = %v", len(r.Value), r.Key, e, want)
		}
	}
}

func TestQuotaKubernetes(t *testing.T) {
	field := func(n protowire.Number, content string) string {
		return string(protowire.AppendString(protowire.AppendTag(nil, n, protowire.BytesType), content))
	}
	object := func(kind, metadata string) string {
		return "k8s\x00" + field(1, field(1, "v1")+field(2, kind)) + field(2, field(1, field(1, "name")+"\x38\x01"+metadata)+field(9, "spec"))
	}
	deleted, large := field(9, "\x08\x01"), strings.Repeat("x", 4<<10+10)
	for _, c := range []struct {
		key, value string
		passes     bool
	}{
		{"/old", object("Pod", deleted), true},
		{"/old", object("Lease", ""), true},
		{"/old", object("Pod", ""), false},
		{"/old", object("Pod", deleted+field(2, large)), false},
		{"/old", object("Pod", deleted)[:30], false},
		{"/new", object("Pod", deleted), false},
		{"/old", `{"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"}}`, true},
		{"/old", `{"spec":{"deletionTimestamp":"2026-01-01T00:00:00Z"}}`, false},
		{"/old", "\xd9\xd9\xf7\xa1\x48metadata\xa1\x51deletionTimestamp\x43now", true},
		{"/old", "\xd9\xd9\xf7\xa1\x44spec\xa1\x51deletionTimestamp\x43now", false},
		{"/old", "\x00k8s\x00CRC." + object("Pod", deleted), true},
		{"/old", deflated(object("Pod", deleted)), true},
		{"/old", deflated(object("Pod", "")), false},
		{"/old", deflated(object("Pod", deleted+field(12, strings.Repeat("x", 1e6)))), true},
		{"/new", deflated(object("Pod", deleted+field(12, strings.Repeat("x", 1e6)))), false},
		{"/old", `{"kind":"Lease"}`, true},
		{"/old", object("PodDisruptionBudget", ""), true},
		{"/new", "k8s:enc:aescbc:v1:", false},
		{"compact_rev_key", "123456", true},
		{"compact_rev_key", "9223372036854775807", true},
		{"compact_rev_key", large[:30], false},
	} {
		_, results := sequence(t, NewIndex(), sized("/old", 0), sized("/big", 992), &Quota{Bytes: 1000, Keys: 2},
			&pb.TxnRequest{Success: []*pb.RequestOp{putOp(c.key, c.value)}})
		if err := results[3].Err; (err == nil) != c.passes {
			t.Errorf("put %s %.60q: got %v, want passes = %v", c.key, c.value, err, c.passes)
		}
	}
}

func TestQuotaReserves(t *testing.T) {
	object := func(key string, size int) *pb.PutRequest {
		r := sized(key, size)
		copy(r.Value, "k8s:enc:")
		return r
	}
	// Red is far above its limit, and has used up one reserve. Blue is just above its limit.
	ix, _ := sequence(t, NewIndex(), sized("/red/configmaps/kube-system/a", 3e6), sized("/registry/pods/a/b", 3e6), sized("/blue/a", 1000),
		&Quota{Prefix: "/", Each: true, Bytes: 1000, Keys: 1}, &Quota{Prefix: "/red/leases/ci/", Bytes: 1})
	for key, passes := range map[string]bool{
		"/registry/masterleases/10.0.0.1":                 true,
		"/red/masterleases/10.0.0.1":                      true,
		"/red/registry/masterleases/10.0.0.1":             true,
		"/red/services/endpoints/default/kubernetes":      true,
		"/red/leases/kube-system/kube-scheduler":          true,
		"/red/leases/shop/operator":                       true,
		"/red/clusterroles/system:new":                    true,
		"/red/apiregistration.k8s.io/apiservices/v2.apps": true,
		"/blue/other-root/masterleases/a":                 true,
		"/red/other-root/masterleases/a":                  false,
		"/red//masterleases/a":                            false,
		"/red//registry/masterleases/a":                   false,
		"/red/registry//masterleases/a":                   false,
		"/red/configmaps/kube-system/b":                   false,
		"/red/leases/ci/a":                                false,
		"/red/pods/shop/a":                                false,
		"/red/events/kube-system/a":                       false,
	} {
		_, r := sequence(t, ix, sized(key, 100), object(key, 100))
		if r[0].Err == nil || (r[1].Err == nil) != passes {
			t.Errorf("%s: got %v for plain bytes, and %v for an object; want that the object passes = %v", key, r[0].Err, r[1].Err, passes)
		}
	}
}

func TestQuotaRequests(t *testing.T) {
	ix := signedIn(t).Index(drivers.End{})
	q := &Quota{Prefix: "u", Keys: 1}
	b, results := Evaluate(ix, Env{Callers: []*Caller{{User: "u"}, nil, {User: "root"}}}, []any{q, q, q})
	if !errors.Is(results[0].Err, ErrPermissionDenied) || results[1].Err == nil || results[2].Err != nil {
		t.Errorf("a user, nobody and root set a quota: got %+v", results)
	}
	if e := b.Entries(); e[len(e)-1].Kind == KindQuota {
		t.Error("the quota is the last entry")
	}
	var many []any
	for i := range maxQuotas + 1 {
		many = append(many, &Quota{Prefix: fmt.Sprint(i), Keys: 1})
	}
	_, results = Evaluate(NewIndex(), Env{}, append(many, &Quota{Prefix: "0", Keys: 2}, &Quota{Prefix: strings.Repeat("x", maxQuotaPrefix+1)}))
	if last := results[maxQuotas-1:]; last[0].Err != nil || !errors.Is(last[1].Err, ErrTooManyQuotas) || last[2].Err != nil || last[3].Err == nil {
		t.Errorf("at the limits: got %+v", last)
	}
}

// BenchmarkCreateUnderQuotas creates keys in 1,000 namespaces.
func BenchmarkCreateUnderQuotas(b *testing.B) {
	const batch = 50
	for _, quotas := range []int{0, 1000} {
		b.Run(fmt.Sprint(quotas), func(b *testing.B) {
			ix, n := NewIndex(), 0
			run := func(requests []any) {
				built, results := Evaluate(ix, Env{}, requests)
				if err := results[0].Err; err != nil {
					b.Fatal(err)
				}
				ix = built.Index(drivers.End{})
			}
			next := func() []any {
				n += batch
				return creates(batch, func(i int) string {
					return fmt.Sprintf("/registry/pods/namespace-%03d/pod-%06x", (n+i)*7%1000, (n+i)*7919%(1<<24))
				})
			}
			for i := range quotas {
				run([]any{&Quota{Prefix: fmt.Sprintf("/registry/pods/namespace-%03d/", i), Bytes: 10e6, Keys: 10_000}})
			}
			for ix.Keys() < 100_000 {
				run(next())
			}
			b.ReportAllocs()
			b.ResetTimer()
			for range b.N / batch {
				b.StopTimer()
				requests := next()
				b.StartTimer()
				run(requests)
			}
		})
	}
}

func TestQuotaValidate(t *testing.T) {
	longest := strings.Repeat("p", maxQuotaPrefix)
	assert.OK(t, (&Quota{Prefix: longest}).Validate())
	assert.Fails(t, (&Quota{Prefix: longest + "p"}).Validate(), "at most")
	assert.Fails(t, (&Quota{Prefix: "k", Exact: true, Each: true}).Validate(), "either")
	assert.Fails(t, (&Quota{Exact: true}).Validate(), "empty")
}

func TestQuotasOfAKey(t *testing.T) {
	of := func(ix *Index, key string) (prefixes string) {
		for q := range ix.QuotasOf(key) {
			prefixes += q.Prefix + " "
		}
		return strings.TrimSpace(prefixes)
	}
	assert.Equal(t, of(NewIndex(), "k"), "")
	s := storeAfter(t, &Quota{Prefix: "/t/", Keys: 1}, &Quota{Prefix: "/t/long-name-a/", Keys: 1}, &Quota{Prefix: "/t/long-name-b/", Keys: 1})
	for key, want := range map[string]string{
		"/": "", "/u/k": "", "/t/k": "/t/", "/t/long-name-a/k": "/t/long-name-a/ /t/", "/t/long-name-b/k": "/t/long-name-b/ /t/",
	} {
		assert.Equal(t, of(s.Index, key), want)
	}
}

func TestQuotaUseOfAnEmptyStore(t *testing.T) {
	q := &Quota{Prefix: "q", Keys: 1}
	if got := slices.Collect(NewIndex().QuotaUse(q)); !slices.Equal(got, []QuotaUse{{Range: q.Range()}}) {
		t.Errorf("got %+v, want one unused scope", got)
	}
}

// Overlapping deletes make room for as many keys as they delete together.
func TestQuotaCountsEachDeletedKeyOnce(t *testing.T) {
	s := storeAfter(t, sized("q1", 0), sized("q2", 0), sized("q3", 0), sized("q4", 0), sized("q5", 0), &Quota{Prefix: "q", Keys: 5})
	for _, c := range []struct {
		firstEnd, secondEnd string
		room                int
	}{{"q3", "q4", 3}, {"q5", "q3", 4}, {"q3", "\x00", 5}, {"\x00", "q3", 5}} {
		txn := &pb.TxnRequest{Success: []*pb.RequestOp{deleteOp("q1", c.firstEnd), deleteOp("q2", c.secondEnd)}}
		for puts := 1; puts <= c.room+1; puts++ {
			txn.Success = append(txn.Success, putOp(fmt.Sprint("q0", puts), ""))
			if err := evaluateOne(s.Index, s.log, txn); (err == nil) != (puts <= c.room) {
				t.Errorf("%+v: %d puts returned %v", c, puts, err)
			}
		}
	}
}

// A scope may exceed a limit that was set later. A request that does not raise that use passes.
func TestQuotaRefusesOnlyTheUseThatRises(t *testing.T) {
	a, b := sized("qa", 10), sized("qb", 10)
	storeAfter(t, a, b, &Quota{Prefix: "q", Keys: 1}).must(t, sized("qa", 11))
	storeAfter(t, a, b, &Quota{Prefix: "q", Bytes: 1}).must(t, &pb.TxnRequest{Success: ops(sized("qa", 8), sized("qc", 0))})
}

// The exact check compares each put in a deleted range with all later writes. It runs only near the limit.
func TestQuotaCheckLimitsItsEffort(t *testing.T) {
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{deleteOp("q", "\x00")}}
	for i := range 2100 {
		txn.Success = append(txn.Success, putOp(fmt.Sprint("q", i), ""))
	}
	assertIs(t, storeAfter(t, &Quota{Prefix: "q", Keys: 10}).do(txn), ErrTooCostly)
	assertIs(t, storeAfter(t, &Quota{Prefix: "q", Keys: 10_000}).do(txn), nil)
}
