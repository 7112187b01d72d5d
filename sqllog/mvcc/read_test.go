package mvcc

import (
	"bytes"
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func everything() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}} }

func (s *testStore) list(t *testing.T, r *pb.RangeRequest) *pb.RangeResponse {
	t.Helper()
	resp, fills, err := s.Range(r, s.log.values)
	assert.OK(t, err, Fetch(fills, s.log.values))
	return resp
}

// plainAnswer derives the answer to a request from all keys of its range. sort.Sort is stable for up to twelve items.
func plainAnswer(r *pb.RangeRequest, all *pb.RangeResponse) *pb.RangeResponse {
	resp := proto.CloneOf(all)
	if r.CountOnly {
		resp.Kvs = nil
		return resp
	}
	outside := func(n, low, high int64) bool { return n < low || n > cmp.Or(high, math.MaxInt64) }
	kvs := slices.DeleteFunc(resp.Kvs, func(kv *mvccpb.KeyValue) bool {
		return outside(kv.ModRevision, r.MinModRevision, r.MaxModRevision) || outside(kv.CreateRevision, r.MinCreateRevision, r.MaxCreateRevision)
	})
	limit := int(cmp.Or(r.Limit, 100))
	if r.SortOrder == pb.RangeRequest_NONE && r.MinModRevision+r.MaxModRevision+r.MinCreateRevision+r.MaxCreateRevision == 0 {
		kvs = kvs[:min(len(kvs), limit+1)]
	}
	slices.SortStableFunc(kvs, func(a, b *mvccpb.KeyValue) int {
		if r.SortOrder == pb.RangeRequest_DESCEND {
			a, b = b, a
		}
		return map[pb.RangeRequest_SortTarget]int{
			pb.RangeRequest_KEY: bytes.Compare(a.Key, b.Key), pb.RangeRequest_VALUE: bytes.Compare(a.Value, b.Value),
			pb.RangeRequest_VERSION: int(a.Version - b.Version), pb.RangeRequest_MOD: int(a.ModRevision - b.ModRevision),
			pb.RangeRequest_CREATE: int(a.CreateRevision - b.CreateRevision),
		}[r.SortTarget]
	})
	resp.Kvs, resp.More = kvs[:min(len(kvs), limit)], len(kvs) > limit
	for _, kv := range resp.Kvs {
		if r.KeysOnly {
			kv.Value = nil
			if r.SortTarget != pb.RangeRequest_VALUE {
				kv.Lease = 0
			}
		}
	}
	return resp
}

// encoded puts a selection into buffers that each have exactly the room for their first key.
func encoded(t *testing.T, sel *Selection, step func(buf []byte, i int) ([]byte, int, int)) (parts [][]byte) {
	t.Helper()
	for _, i, need := step(nil, 0); i < sel.Len(); {
		buf, next, nextNeed := step(make([]byte, 0, need), i)
		assert.Equal(t, next, i+1)
		assert.Equal(t, len(buf), need)
		parts, i, need = append(parts, buf), next, nextNeed
	}
	return parts
}

func checkEncodings(t *testing.T, s *testStore, r *pb.RangeRequest, want *pb.RangeResponse) {
	t.Helper()
	sel, err := s.Select(r, s.log.values)
	assert.OK(t, err)
	check := func(how string, parts [][]byte) {
		t.Helper()
		var got pb.RangeResponse
		assert.OK(t, proto.Unmarshal(slices.Concat(parts...), &got))
		got.Header, got.Count, got.More = &pb.ResponseHeader{Revision: sel.Rev}, sel.Count, sel.More
		if !proto.Equal(&got, want) {
			t.Fatalf("%s of %v gives\n%v\nwant\n%v", how, r, &got, want)
		}
	}
	read := s.log.values
	if r.KeysOnly || sel.Len() == 0 {
		read = failingValues // such an answer must not touch the log
	}
	for _, hasShortcut := range []bool{false, true} {
		var parts [][]byte
		assert.OK(t, sel.FetchInto(func(sel *Selection) [][]byte {
			slots := sel.Slots()
			parts = encoded(t, sel, func(buf []byte, i int) ([]byte, int, int) { return sel.LayOut(buf, i, slots) })
			return slots
		}, func(positions []int64, slots [][]byte) bool {
			if hasShortcut {
				for i, p := range positions {
					copy(slots[i], s.log.entries[p].Value)
				}
				read = failingValues
			}
			return hasShortcut
		}, func(positions []int64) ([][]byte, error) { return read(positions) }))
		check("LayOut", parts)
	}
}

func TestRangeFiltersSortsAndLimits(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.For(t), 1))
	s := storeAfter(t, &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	for range 25 {
		var puts []any // several keys share a revision
		for _, key := range r.Perm(12)[:1+r.IntN(2)] {
			put := putValue(string(rune('a'+key)), []string{"", "x", "y", "xy"}[r.IntN(4)])
			put.Lease = 7 * r.Int64N(2)
			puts = append(puts, put)
		}
		s.must(t, &pb.TxnRequest{Success: ops(puts...)})
	}
	sometimes := func(n int64) int64 { return r.Int64N(n+1) * (r.Int64N(4) / 3) }
	for range 3000 {
		q := &pb.RangeRequest{Key: []byte{byte('a' + r.IntN(4))}, RangeEnd: [][]byte{nil, {0}, {0}, {'j'}}[r.IntN(4)], Revision: sometimes(s.Rev)}
		all := s.list(t, q)
		q.MinModRevision, q.MaxModRevision, q.MinCreateRevision, q.MaxCreateRevision = sometimes(s.Rev), sometimes(s.Rev), sometimes(9), sometimes(9)
		q.SortOrder, q.SortTarget = pb.RangeRequest_SortOrder(r.IntN(3)), pb.RangeRequest_SortTarget(r.IntN(5))
		q.Limit, q.KeysOnly, q.CountOnly = r.Int64N(12)*r.Int64N(2), r.IntN(4) == 0, r.IntN(20) == 0
		want := plainAnswer(q, all)
		if got := s.list(t, q); !proto.Equal(got, want) {
			t.Fatalf("%v gives\n%v\nwant\n%v", q, got, want)
		}
		checkEncodings(t, s, q, want)
	}
}

func TestReadsReportTheLogsErrors(t *testing.T) {
	s := storeAfter(t, putValue("a", "1"), putValue("b", "2"), putValue("empty", ""))
	slots := func(sel *Selection) [][]byte { return sel.Slots() }
	noShortcut := func([]int64, [][]byte) bool { return false }
	short := func(positions []int64) ([][]byte, error) { return make([][]byte, len(positions)), nil }
	byValue := everything()
	byValue.SortTarget = pb.RangeRequest_VALUE
	for want, values := range map[error]Values{errDisk: failingValues, ErrBadEntry: short} {
		sel, err := s.Select(everything(), values)
		assert.OK(t, err)
		_, err = sel.Fetch(values)
		assertIs(t, err, want)
		assertIs(t, sel.FetchInto(slots, noShortcut, values), want)
		_, _, err = s.Range(byValue, values)
		assertIs(t, err, want)
		assertIs(t, s.Chunks(byValue, 100, values, nil), want)
	}
	_, fills, err := s.Range(everything(), nil)
	assert.OK(t, err)
	assert.Equal(t, len(fills), 2) // an empty value needs no read
	assertIs(t, Fetch(fills, failingValues), errDisk)
	assertIs(t, s.Chunks(&pb.RangeRequest{Revision: s.Rev + 1}, 100, nil, nil), ErrFutureRev)
}

// The values of an answer that gRPC could not send are not read.
func TestLargestAnswer(t *testing.T) {
	for size, want := range map[int32]error{maxAnswer - 1: errDisk, maxAnswer: ErrAnswerTooLarge} {
		sel := &Selection{r: everything(), items: []item{{"a", &Version{Size: size}}, {"b", &Version{Size: 1}}}}
		_, err := sel.Fetch(failingValues)
		assertIs(t, err, want)
		fetchInto := func() error {
			return sel.FetchInto((*Selection).Slots, func([]int64, [][]byte) bool { return false }, failingValues)
		}
		assertIs(t, fetchInto(), want)
		_, fills := keyValues(sel.items, sel.r)
		assertIs(t, Fetch(fills, failingValues), want)
		assert.Equal(t, sel.Size(1000), 1000)
		sel.r.KeysOnly = true
		assert.OK(t, fetchInto())
		assert.Equal(t, sel.Size(1000), 2*(1+48))
	}
}

func TestChunksGrowAndShrinkAsInEtcd(t *testing.T) {
	ix, log := filled(t, 45, []byte(strings.Repeat("v", 46))) // each key counts as 100 bytes
	s := &testStore{ix, log}
	for _, c := range []struct {
		limit, revision int64
		bytes           int
		want            string
	}{
		{bytes: 1e6, want: "[10 20 15]"},
		{bytes: 2002, want: "[10 20 15]"},
		{bytes: 2000, want: "[10 10 10 10 5]"},
		{bytes: 500, want: "[10 10 10 10 5]"},
		{bytes: 499, want: "[10 5 5 5 5 5 5 5]"},
		{bytes: 1, limit: 20, want: "[10 5 2 1 1 1]"},
		{bytes: 1e6, limit: 3, want: "[3]"},
		{bytes: 1e6, limit: 31, want: "[10 20 1]"},
		{bytes: 1e6, limit: 45, want: "[10 20 15]"},
		{bytes: 1e6, revision: 11, want: "[10]"},
		{bytes: 1e6, revision: 1, want: "[0]"},
	} {
		r, got := everything(), new(pb.RangeResponse)
		r.Limit, r.Revision = c.limit, c.revision
		var sizes []int
		assert.OK(t, s.Chunks(r, c.bytes, nil, func(resp *pb.RangeResponse, fills []Fill) error {
			assert.Equal(t, got.Header == nil, true) // only the last chunk has one
			assert.OK(t, Fetch(fills, log.values))
			sizes = append(sizes, len(resp.Kvs))
			proto.Merge(got, resp)
			return nil
		}))
		assert.Equal(t, fmt.Sprint(sizes), c.want)
		if want := s.list(t, r); !proto.Equal(got, want) {
			t.Errorf("the chunks of %v add up to %v, want %v", r, got, want)
		}
	}
	for _, countOnly := range []bool{false, true} {
		r, counts := everything(), []int64{}
		r.CountOnly = countOnly
		assertIs(t, s.Chunks(r, 1, nil, func(resp *pb.RangeResponse, _ []Fill) error {
			counts = append(counts, resp.Count)
			return errDisk
		}), errDisk)
		assert.Equal(t, fmt.Sprint(counts), map[bool]string{false: "[0]", true: "[45]"}[countOnly])
	}
}

func TestWeigh(t *testing.T) {
	ix, log := filled(t, 5*maxItems, []byte("abc"))
	s := &testStore{ix, log}
	s.must(t, putValue("k00000", "12345"), putValue("k00000", "1"), deleteOf("k00001"))
	for _, wanted := range []int{3, 2 * maxItems, 5*maxItems - 1, math.MaxInt} {
		var got []string
		s.Weigh(Everything, func(key string, live *Version, old, oldBytes int64) bool {
			got = append(got, fmt.Sprint(key, " ", cmp.Or(live, &Version{Size: -1}).Size, old, oldBytes))
			return len(got) < wanted
		})
		assert.Equal(t, len(got), min(wanted, 5*maxItems))
		assert.Equal(t, strings.Join(got[:3], ", "), "k00000 1 2 20, k00001 -1 2 15, k00002 3 0 0")
	}
}

// A list of a million keys must neither grow its slices step by step, nor reserve room for keys that it leaves out.
func TestListReservesWhatItNeeds(t *testing.T) {
	ix, log := filled(t, 1000, []byte("v"))
	for _, r := range []*pb.RangeRequest{{}, {KeysOnly: true}, {Limit: 600}, {MinModRevision: ix.Rev}} {
		r.Key, r.RangeEnd = []byte{0}, []byte{0}
		sel, err := ix.Select(r, log.values)
		assert.OK(t, err)
		if _, fills := keyValues(sel.items, r); cap(sel.items) > sel.Len()+1 || cap(fills) > len(fills) {
			t.Errorf("%v: %d keys have room for %d, and %d values for %d", r, sel.Len(), cap(sel.items), len(fills), cap(fills))
		}
	}
}

// Fetch returns the values of the selected keys.
func (sel *Selection) Fetch(values Values) (got [][]byte, err error) {
	err = sel.FetchInto(func(*Selection) [][]byte {
		got = sel.Slots()
		for i := range got {
			got[i] = make([]byte, sel.items[i].v.Size)
		}
		return got
	}, func([]int64, [][]byte) bool { return false }, values)
	return got, err
}
