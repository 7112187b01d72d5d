package mvcc

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

func rangeOp(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

func deleteOp(from, end string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
		RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(from), RangeEnd: []byte(end)}}}
}

func keepOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), IgnoreValue: true}}}
}

func nestedOp(r *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: r}}
}

// filled returns a store of n keys.
func filled(t *testing.T, n int, value []byte) (*Index, *testLog) {
	t.Helper()
	l := newTestLog()
	requests := make([]any, n)
	for i := range requests {
		requests[i] = &pb.PutRequest{Key: fmt.Appendf(nil, "k%05d", i), Value: value}
	}
	b, _ := Evaluate(NewIndex(), Env{Values: l.values}, requests)
	return b.Index(l.append(b.Entries())), l
}

func evaluateOne(ix *Index, l *testLog, r *pb.TxnRequest) error {
	_, results := Evaluate(ix, Env{Values: l.values, Later: true}, []any{r})
	return results[0].Err
}

// Validating a transaction must take linear time. Comparing each ignore_value put with every earlier delete would take hours here. The
// last operation is invalid on purpose, so that the transaction is validated but does not run.
func TestTxnValidationTakesLinearTime(t *testing.T) {
	ix, l := filled(t, 1, []byte("v"))
	const n = 1_000_000
	ops := append(slices.Repeat([]*pb.RequestOp{deleteOp("a", "b")}, n), slices.Repeat([]*pb.RequestOp{keepOp("k00000")}, n)...)
	ops = append(ops, rangeOp(&pb.RangeRequest{Key: []byte("a"), Revision: 99}))
	if err := evaluateOne(ix, l, &pb.TxnRequest{Success: ops}); !errors.Is(err, ErrFutureRev) {
		t.Errorf("the transaction returned %v, want %v", err, ErrFutureRev)
	}
}

// A transaction deletes a range that has no upper bound, and then puts a key of that range with ignore_value. The transaction is
// refused.
func TestIgnoreValueAfterUnboundedDelete(t *testing.T) {
	ix, l := filled(t, 3, []byte("v"))
	for _, c := range []struct {
		deletes []string
		key     string
		err     error
	}{
		{[]string{"k00001"}, "k00001", ErrDuplicateKey},
		{[]string{"k00001"}, "k00002", ErrDuplicateKey},
		{[]string{"k00001"}, "k00000", nil},
		{[]string{"z", "k00001", "k00002"}, "k00001", ErrDuplicateKey},
		{[]string{"z"}, "k00001", nil},
		{nil, "k00001", nil},
	} {
		var ops []*pb.RequestOp
		for _, from := range c.deletes {
			ops = append(ops, deleteOp(from, "\x00"))
		}
		for _, r := range []*pb.TxnRequest{
			{Success: append(ops, keepOp(c.key))},
			{Success: []*pb.RequestOp{nestedOp(&pb.TxnRequest{Success: ops}), nestedOp(&pb.TxnRequest{Success: []*pb.RequestOp{keepOp(c.key)}})}},
		} {
			if err := evaluateOne(ix, l, r); !errors.Is(err, c.err) {
				t.Errorf("deletes from %q on, then a put that keeps the value of %s: %v, want %v", c.deletes, c.key, err, c.err)
			}
		}
	}
}

// A transaction that scans the store many times is refused. Cheaper transactions succeed.
func TestTooCostly(t *testing.T) {
	const keys = 3000
	const often = maxEffort/keys + 2
	ix, l := filled(t, keys, []byte("v"))
	all := func(c *pb.Compare) *pb.Compare {
		c.Key, c.RangeEnd = []byte{0}, []byte{0}
		return c
	}
	holds := all(&pb.Compare{Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: 1}})
	fails := all(&pb.Compare{Target: pb.Compare_MOD, Result: pb.Compare_LESS, TargetUnion: &pb.Compare_ModRevision{ModRevision: ix.Rev}})
	value := all(&pb.Compare{Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte("v")}})
	one := &pb.Compare{Key: []byte("k00001"), Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: 1}}
	every := func(r *pb.RangeRequest) []*pb.RequestOp {
		r.Key, r.RangeEnd = []byte{0}, []byte{0}
		return []*pb.RequestOp{rangeOp(r)}
	}
	put := putOp("z", "v")
	for name, c := range map[string]struct {
		r   *pb.TxnRequest
		err error
	}{
		"compares that hold": {&pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{holds}, often)}, ErrTooCostly},
		"compares that fail at the last key": {&pb.TxnRequest{
			Success: slices.Repeat([]*pb.RequestOp{nestedOp(&pb.TxnRequest{Compare: []*pb.Compare{fails}})}, often)}, ErrTooCostly},
		"compares of values": {&pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{value}, often/valueEffort+2)}, ErrTooCostly},
		"all keys":           {&pb.TxnRequest{Success: slices.Repeat(every(&pb.RangeRequest{KeysOnly: true}), often)}, ErrTooCostly},
		"an old count":       {&pb.TxnRequest{Success: slices.Repeat(every(&pb.RangeRequest{CountOnly: true, Revision: 9}), often)}, ErrTooCostly},
		"a limit, sorted":    {&pb.TxnRequest{Success: slices.Repeat(every(&pb.RangeRequest{Limit: 1, SortTarget: pb.RangeRequest_MOD, SortOrder: pb.RangeRequest_DESCEND}), often)}, ErrTooCostly},
		"a filter":           {&pb.TxnRequest{Success: slices.Repeat(every(&pb.RangeRequest{MinModRevision: 99}), often)}, ErrTooCostly},
		"one compare of everything, and many": {&pb.TxnRequest{Compare: append([]*pb.Compare{holds, value}, slices.Repeat([]*pb.Compare{one}, 10*often)...),
			Success: []*pb.RequestOp{put}}, nil},
		"counts":   {&pb.TxnRequest{Success: append(slices.Repeat(every(&pb.RangeRequest{CountOnly: true}), 10*often), put)}, nil},
		"a limit":  {&pb.TxnRequest{Success: append(slices.Repeat(every(&pb.RangeRequest{Limit: 1}), 10*often), put)}, nil},
		"all once": {&pb.TxnRequest{Success: append(every(&pb.RangeRequest{}), put)}, nil},
	} {
		if err := evaluateOne(ix, l, c.r); !errors.Is(err, c.err) {
			t.Errorf("%s: %v, want %v", name, err, c.err)
		}
		if res := ReadTxn(ix, Env{Values: l.values}, c.r); c.err != nil && !errors.Is(res.Err, c.err) {
			t.Errorf("%s, read: %v, want %v", name, res.Err, c.err)
		}
	}
}

// Comparing a large value costs more than a small one.
func TestLargeValuesCost(t *testing.T) {
	ix, l := filled(t, 1, make([]byte, 3<<19))
	largest := 0 // the most values read in one call
	env := Env{Values: func(positions []int64) ([][]byte, error) {
		largest = max(largest, len(positions))
		return l.values(positions)
	}}
	c := &pb.Compare{Key: []byte("k00000"), Target: pb.Compare_VALUE, Result: pb.Compare_NOT_EQUAL, TargetUnion: &pb.Compare_Value{Value: []byte("v")}}
	for n, want := range map[int]error{128: nil, 1000: ErrTooCostly} {
		_, results := Evaluate(ix, env, []any{&pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{c}, n)}})
		if !errors.Is(results[0].Err, want) {
			t.Errorf("%d compares: %v, want %v", n, results[0].Err, want)
		}
	}
	if largest > groupBytes>>20 {
		t.Errorf("%d values of 1.5 MiB are read at once", largest)
	}
}

// Puts with ignore_value write the old values again. The total size of these values is limited. The limit is checked before any value is
// read.
func TestIgnoreValueBytesAreLimited(t *testing.T) {
	ix, _ := filled(t, maxKeptBytes>>20+1, make([]byte, 1<<20))
	var ops []*pb.RequestOp
	for k := range ix.Scan(Everything, ix.Rev) {
		ops = append(ops, keepOp(k))
	}
	read := 0
	env := Env{Values: func(positions []int64) ([][]byte, error) {
		read += len(positions)
		return make([][]byte, len(positions)), nil
	}}
	if _, results := Evaluate(ix, env, []any{&pb.TxnRequest{Success: ops}}); !errors.Is(results[0].Err, ErrTooCostly) || read > 0 {
		t.Errorf("%v after %d values were read, want %v", results[0].Err, read, ErrTooCostly)
	}
	if _, results := Evaluate(ix, env, []any{&pb.TxnRequest{Success: ops[1:]}}); results[0].Err != nil {
		t.Error(results[0].Err)
	}
}

// A transaction reads values in batches, many per call of Env.Values. This applies to compares and to puts with ignore_value.
func TestValuesAreReadTogether(t *testing.T) {
	const keys = 1000
	ix, l := filled(t, keys, []byte("v"))
	calls := 0
	env := Env{Values: func(positions []int64) ([][]byte, error) {
		calls++
		return l.values(positions)
	}}
	r := new(pb.TxnRequest)
	for k := range ix.Scan(Everything, ix.Rev) {
		r.Compare = append(r.Compare, &pb.Compare{Key: []byte(k), Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte("v")}})
		r.Success = append(r.Success, keepOp(k))
	}
	b, results := Evaluate(ix, env, []any{r})
	if results[0].Err != nil || !results[0].Response.(*pb.TxnResponse).Succeeded || calls > keys/groupValues+2 {
		t.Errorf("%v: the log is asked %d times", results[0].Err, calls)
	}
	for _, e := range b.Entries() {
		if string(e.Value) != "v" {
			t.Fatalf("the entry at %d has the value %q", e.Position, e.Value)
		}
	}
}

// A range that is deferred to Result.Finish sees the transaction's earlier operations, and no later change.
func TestDeferredRanges(t *testing.T) {
	ix, l := filled(t, 3*deferEffort, []byte("v"))
	every := func(r *pb.RangeRequest) *pb.RequestOp {
		r.Key, r.RangeEnd = []byte{0}, []byte{0}
		return rangeOp(r)
	}
	requests := []any{
		&pb.TxnRequest{Success: []*pb.RequestOp{
			every(&pb.RangeRequest{}), putOp("k00001", "new"), every(&pb.RangeRequest{KeysOnly: true}),
			every(&pb.RangeRequest{SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_DESCEND, Limit: 3}),
			nestedOp(&pb.TxnRequest{Success: []*pb.RequestOp{deleteOp("k00002", "k01000"), every(&pb.RangeRequest{MinModRevision: 900})}}),
			every(&pb.RangeRequest{Revision: 500}), every(&pb.RangeRequest{Revision: 500, CountOnly: true}),
			putOp("z", "v"), every(&pb.RangeRequest{}),
		}},
		&pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}},
	}
	atOnce, want := Evaluate(ix, Env{Values: l.values}, requests)
	later, got := Evaluate(ix, Env{Values: l.values, Later: true}, requests)
	if len(want[0].Reads) != 0 || len(got[0].Reads) != 7 {
		t.Fatalf("%d and %d ranges are left for later, want 0 and 7", len(want[0].Reads), len(got[0].Reads))
	}
	if dump(atOnce.Index(ix.End)) != dump(later.Index(ix.End)) {
		t.Error("the state depends on when ranges are answered")
	}
	l.append(later.Entries())
	for _, res := range []*Result{&want[0], &got[0]} {
		if err := res.Finish(Env{Values: l.values}); err != nil {
			t.Fatal(err)
		}
	}
	if !proto.Equal(want[0].Response.(proto.Message), got[0].Response.(proto.Message)) {
		t.Error("the answer depends on when ranges are answered")
	}
	gone := errors.New("gone")
	_, got = Evaluate(ix, Env{Values: l.values, Later: true}, requests[:1])
	if err := got[0].Finish(Env{Values: l.values, Ended: func() error { return gone }}); !errors.Is(err, gone) {
		t.Errorf("got %v, want the error from Env.Ended", err)
	}
}

// If a response would be too large for gRPC, its values are not read.
func TestAnswerTooLarge(t *testing.T) {
	ix, _ := filled(t, maxAnswer>>20+1, make([]byte, 1<<20))
	read := 0
	values := func(positions []int64) ([][]byte, error) {
		read += len(positions)
		return make([][]byte, len(positions)), nil
	}
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	sel, err := ix.Select(all, values)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := sel.Fetch(values); !errors.Is(err, ErrAnswerTooLarge) {
		t.Errorf("a range: got %v, want ErrAnswerTooLarge", err)
	}
	res := ReadTxn(ix, Env{Values: values}, &pb.TxnRequest{Success: []*pb.RequestOp{rangeOp(all)}})
	if err := res.Finish(Env{Values: values}); !errors.Is(err, ErrAnswerTooLarge) || read > 0 {
		t.Errorf("a transaction: %v, after %d values were read", err, read)
	}
}

func TestEffortMayReachItsLimit(t *testing.T) {
	const keys = 2 * deferEffort
	ix, l := filled(t, keys, nil)
	most := slices.Repeat([]*pb.RequestOp{rangeOp(everything())}, maxEffort/keys+1) // the largest operation is free
	assertIs(t, evaluateOne(ix, l, &pb.TxnRequest{Success: most}), nil)
	assertIs(t, evaluateOne(ix, l, &pb.TxnRequest{Success: append(most, rangeOp(&pb.RangeRequest{Key: []byte("k")}))}), ErrTooCostly)
}

func TestOnlyCostlyRangesAreDeferred(t *testing.T) {
	ix, l := filled(t, deferEffort+1, nil)
	for _, c := range []struct {
		r        *pb.RangeRequest
		deferred bool
	}{
		{&pb.RangeRequest{Limit: deferEffort}, false},
		{&pb.RangeRequest{Limit: deferEffort + 1}, true},
		{&pb.RangeRequest{CountOnly: true, Revision: ix.Rev}, false},
		{&pb.RangeRequest{CountOnly: true, Revision: ix.Rev - 1}, true},
		{&pb.RangeRequest{Limit: 1, SortTarget: pb.RangeRequest_VALUE}, true},
	} {
		c.r.Key, c.r.RangeEnd = []byte{0}, []byte{0}
		result := ReadTxn(ix, Env{Values: l.values, Later: true}, &pb.TxnRequest{Success: ops(c.r)})
		if result.Err != nil || (len(result.Reads) == 1) != c.deferred {
			t.Errorf("%v: got %d deferred reads and the error %v, want deferred = %v", c.r, len(result.Reads), result.Err, c.deferred)
		}
	}
}

func TestRangeOfATransactionReportsWhyItStopped(t *testing.T) {
	s := storeAfter(t, putValue("k", "v"))
	txn := &pb.TxnRequest{Success: ops(&pb.RangeRequest{Key: []byte("k"), SortTarget: pb.RangeRequest_VALUE})}
	gone := errors.New("the client is gone")
	assertIs(t, ReadTxn(s.Index, Env{Ended: func() error { return gone }}, txn).Err, gone)
	deferred := ReadTxn(s.Index, Env{Later: true}, txn)
	assertIs(t, deferred.Finish(Env{Values: failingValues}), errDisk)
}
