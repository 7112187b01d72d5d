package mvcc

import (
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func valueIs(key, end, value string) *pb.Compare {
	return &pb.Compare{Key: []byte(key), RangeEnd: []byte(end), Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte(value)}}
}

func (s *testStore) holds(t *testing.T, compares ...*pb.Compare) bool {
	t.Helper()
	r := ReadTxn(s.Index, Env{Values: s.log.values}, &pb.TxnRequest{Compare: compares})
	assert.OK(t, r.Err)
	return r.Response.(*pb.TxnResponse).Succeeded
}

func TestKindsOfTransactions(t *testing.T) {
	strict, loose := &pb.RangeRequest{}, &pb.RangeRequest{Serializable: true}
	for _, c := range []struct {
		success, failure       []*pb.RequestOp
		readOnly, serializable bool
	}{
		{nil, nil, true, true},
		{ops(loose), ops(loose), true, true},
		{ops(loose, strict), nil, true, false},
		{ops(loose), ops(strict), true, false},
		{ops(loose), ops(putValue("a", "")), false, false},
		{ops(&pb.TxnRequest{}), nil, false, false},
	} {
		r := &pb.TxnRequest{Success: c.success, Failure: c.failure}
		assert.Equal(t, ReadOnly(r), c.readOnly)
		assert.Equal(t, Serializable(r), c.serializable)
	}
}

func TestEachCompare(t *testing.T) {
	s := storeAfter(t, &pb.LeaseGrantRequest{ID: 7, TTL: 60}, putValue("other", ""), putValue("k", ""),
		&pb.PutRequest{Key: []byte("k"), Value: []byte("5"), Lease: 7})
	for offset, want := range map[int64][]pb.Compare_CompareResult{
		-1: {pb.Compare_GREATER, pb.Compare_NOT_EQUAL}, 0: {pb.Compare_EQUAL}, 1: {pb.Compare_LESS, pb.Compare_NOT_EQUAL},
	} {
		for _, c := range []*pb.Compare{
			valueIs("k", "", fmt.Sprint(5+offset)),
			{Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: 2 + offset}},
			{Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: 3 + offset}},
			{Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: 4 + offset}},
			{Target: pb.Compare_LEASE, TargetUnion: &pb.Compare_Lease{Lease: 7 + offset}},
		} {
			for c.Key = []byte("k"); c.Result <= pb.Compare_NOT_EQUAL; c.Result++ {
				if got := s.holds(t, c); got != slices.Contains(want, c.Result) {
					t.Errorf("%v gives %t", c, got)
				}
			}
		}
	}
	// A missing key has no value, and zero in all other fields.
	assert.Equal(t, s.holds(t, valueIs("missing", "", "")), false)
	assert.Equal(t, s.holds(t, &pb.Compare{Key: []byte("missing")}), true)
	assert.Equal(t, s.holds(t, &pb.Compare{Key: []byte("missing"), Result: pb.Compare_NOT_EQUAL}), false)
}

// Each read of the log may be a round trip, and each holds its values in memory.
func TestComparesReadValuesInGroups(t *testing.T) {
	var single []*pb.Compare
	for i := range groupValues + 2 {
		single = append(single, valueIs(fmt.Sprintf("k%05d", i), "", "v"))
	}
	large := string(make([]byte, groupBytes/2))
	for _, c := range []struct {
		keys     int
		value    string
		compares []*pb.Compare
		want     []int
	}{
		{groupValues + 2, "v", single, []int{groupValues, 2}},
		{groupValues + 2, "v", []*pb.Compare{valueIs("k", "l", "v")}, []int{groupValues, 2}},
		{groupValues + 2, "v", []*pb.Compare{valueIs("k", "l", "other")}, []int{groupValues}},
		{3, "v", []*pb.Compare{single[0], {Key: []byte("k00001"), Result: pb.Compare_GREATER}, valueIs("k00002", "l", "v")}, []int{1, 1}},
		{3, large, []*pb.Compare{valueIs("k", "l", large)}, []int{2, 1}},
		{3, large, []*pb.Compare{valueIs("k00000", "", large), valueIs("k00001", "", large), valueIs("k00002", "", large)}, []int{2, 1}},
	} {
		ix, log := filled(t, c.keys, []byte(c.value))
		var reads []int
		r := ReadTxn(ix, Env{Values: func(positions []int64) ([][]byte, error) {
			reads = append(reads, len(positions))
			return log.values(positions)
		}}, &pb.TxnRequest{Compare: c.compares})
		assert.OK(t, r.Err)
		assert.Equal(t, fmt.Sprint(reads), fmt.Sprint(c.want))
		assert.Equal(t, r.Response.(*pb.TxnResponse).Succeeded, string(c.compares[0].GetValue()) == c.value)
	}
}

func TestUnreadableValueFailsTheWholeRequest(t *testing.T) {
	ix, log := filled(t, groupValues+1, []byte("v"))
	s := &testStore{ix, log}
	first, second := valueIs("k00000", "", "v"), valueIs("k00001", "", "v")
	put := putOp("new", "")
	for _, r := range []*pb.TxnRequest{
		{Compare: []*pb.Compare{first}},
		{Compare: []*pb.Compare{first, second}},
		{Compare: []*pb.Compare{valueIs("k", "l", "v")}},
		{Success: []*pb.RequestOp{put, keepOp("k00000")}},
		{Success: []*pb.RequestOp{put, keepOp("k00000"), keepOp("k00001")}},
		{Success: []*pb.RequestOp{put, rangeOp(&pb.RangeRequest{Key: []byte("k00000"), SortTarget: pb.RangeRequest_VALUE})}},
	} {
		for _, r := range []*pb.TxnRequest{r, {Success: ops(r)}} {
			reads := 0
			assertIs(t, s.askWith(func([]int64) ([][]byte, error) { reads++; return nil, errDisk }, r).Err, errDisk)
			assert.Equal(t, reads, 1)
			assert.Equal(t, s.End, ix.End)
		}
	}
	// A damaged value that the transaction turns out not to need is no obstacle.
	r := s.askWith(func(positions []int64) ([][]byte, error) {
		if slices.Contains(positions, ix.Get("k00001", ix.Rev).Position) {
			return nil, drivers.ErrCorrupt
		}
		return log.values(positions)
	}, &pb.TxnRequest{Compare: []*pb.Compare{valueIs("k00000", "", "other"), second}})
	assert.OK(t, r.Err)
}

func TestRefusedRequests(t *testing.T) {
	txn := func(requests ...any) *pb.TxnRequest { return &pb.TxnRequest{Success: ops(requests...)} }
	at := func(revision int64) any { return txn(&pb.RangeRequest{Key: []byte("a"), Revision: revision}) }
	from := func(key string) any { return &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte{0}} }
	keep := &pb.PutRequest{Key: []byte("b"), IgnoreLease: true}
	full, corrupt := alarmOn(pb.AlarmType_NOSPACE, 1), alarmOn(pb.AlarmType_CORRUPT, 1)
	for i, c := range []struct {
		requests []any
		want     error // of the last one
	}{
		{[]any{at(2)}, ErrCompacted},
		{[]any{at(-1)}, ErrCompacted},
		{[]any{at(0)}, nil},
		{[]any{at(3)}, nil},
		{[]any{at(4)}, nil},
		{[]any{at(5)}, ErrFutureRev},
		{[]any{txn(putValue("d", ""), &pb.RangeRequest{Key: []byte("a"), Revision: 5})}, ErrFutureRev},
		{[]any{&pb.CompactionRequest{Revision: 5}}, ErrFutureRev},
		{[]any{txn(from("b"), keep)}, ErrDuplicateKey},
		{[]any{txn(from("c"), from("a"), from("c"), keep)}, ErrDuplicateKey},
		{[]any{txn(from("c"), keep)}, nil},
		{[]any{txn(from("a"), putValue("b", ""))}, nil},
		{[]any{txn(txn(leasedPut("a", 9)))}, ErrLeaseNotFound},
		{[]any{&pb.PutRequest{Key: []byte("new"), IgnoreValue: true}}, ErrKeyNotFound},
		{[]any{&pb.LeaseGrantRequest{ID: 1, TTL: MaxLeaseTTL}}, nil},
		{[]any{&pb.LeaseGrantRequest{ID: 1, TTL: MaxLeaseTTL + 1}}, ErrLeaseTTLTooLong},
		{[]any{&pb.LeaseGrantRequest{TTL: 1}}, ErrLeaseNotFound},
		{[]any{full, putValue("a", "")}, ErrNoSpace},
		{[]any{full, txn(putValue("a", ""))}, ErrNoSpace},
		{[]any{full, &pb.TxnRequest{Failure: ops(txn(putValue("a", "")))}}, ErrNoSpace},
		{[]any{full, txn(deleteOf("a"), txn(deleteOf("b")))}, nil},
		{[]any{full, &pb.LeaseGrantRequest{ID: 1, TTL: 1}}, ErrNoSpace},
		{[]any{corrupt, deleteOf("a")}, ErrCorrupt},
		{[]any{corrupt, &Barrier{}}, nil},
	} {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			s := storeAfter(t, putValue("a", ""), putValue("b", ""), putValue("c", ""), &pb.CompactionRequest{Revision: 3})
			last := len(c.requests) - 1
			s.must(t, c.requests[:last]...)
			assertIs(t, s.do(c.requests[last]), c.want)
		})
	}
}

func TestAlarmAnswers(t *testing.T) {
	s := storeAfter(t)
	for _, c := range []struct {
		action          pb.AlarmRequest_AlarmAction
		kind            pb.AlarmType
		listed, entries int
	}{
		{pb.AlarmRequest_DEACTIVATE, pb.AlarmType_NOSPACE, 0, 0},
		{pb.AlarmRequest_ACTIVATE, pb.AlarmType_NONE, 0, 0},
		{pb.AlarmRequest_ACTIVATE, pb.AlarmType_NOSPACE, 1, 1},
		{pb.AlarmRequest_ACTIVATE, pb.AlarmType_NOSPACE, 1, 0},
		{pb.AlarmRequest_GET, pb.AlarmType_CORRUPT, 0, 0},
		{pb.AlarmRequest_GET, pb.AlarmType_NOSPACE, 1, 0},
		{pb.AlarmRequest_ACTIVATE, pb.AlarmType_CORRUPT, 1, 1},
		{pb.AlarmRequest_GET, pb.AlarmType_NONE, 2, 0},
		{pb.AlarmRequest_DEACTIVATE, pb.AlarmType_NOSPACE, 1, 1},
		{pb.AlarmRequest_GET, pb.AlarmType_NONE, 1, 0},
	} {
		r := s.ask(&pb.AlarmRequest{Action: c.action, Alarm: c.kind, MemberID: 1})
		if listed := len(r.Response.(*pb.AlarmResponse).Alarms); listed != c.listed || r.Entries != c.entries {
			t.Fatalf("%+v lists %d alarms and writes %d entries", c, listed, r.Entries)
		}
	}
}

func TestAlarmsSurviveARestart(t *testing.T) {
	disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_CORRUPT, MemberID: 1}
	ix := storeAfter(t, alarmOn(pb.AlarmType_NOSPACE, 1), alarmOn(pb.AlarmType_CORRUPT, 1), disarm).log.load(t)
	assert.Equal(t, ix.Alarmed(int32(pb.AlarmType_NOSPACE)), true)
	assert.Equal(t, ix.Alarmed(int32(pb.AlarmType_CORRUPT)), false)
}
