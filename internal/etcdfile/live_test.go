package etcdfile

import (
	"crypto/sha256"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestChangedBy(t *testing.T) {
	keys := liveKeys{sorted: []liveKey{{"a", 2, 4, 2, 0, sha256.Sum256([]byte("x"))}, {"b", 3, 3, 1, 7, sha256.Sum256([]byte("y"))}}}
	put := []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("c")}}}}
	del := func(key, end string) []*pb.RequestOp {
		return []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}}}}
	}
	mod := func(key, end string, result pb.Compare_CompareResult, n int64) []*pb.Compare {
		return []*pb.Compare{{Key: []byte(key), RangeEnd: []byte(end), Target: pb.Compare_MOD, Result: result, TargetUnion: &pb.Compare_ModRevision{ModRevision: n}}}
	}
	value := func(key string, result pb.Compare_CompareResult, v string) []*pb.Compare {
		return []*pb.Compare{{Key: []byte(key), Target: pb.Compare_VALUE, Result: result, TargetUnion: &pb.Compare_Value{Value: []byte(v)}}}
	}
	for name, c := range map[string]struct {
		txn  *pb.TxnRequest
		want bool
	}{
		"a create":               {&pb.TxnRequest{Compare: mod("c", "", pb.Compare_EQUAL, 0), Success: put}, true},
		"a failed create":        {&pb.TxnRequest{Compare: mod("a", "", pb.Compare_EQUAL, 0), Success: put}, false},
		"a put on failure":       {&pb.TxnRequest{Compare: mod("a", "", pb.Compare_LESS, 4), Failure: put}, true},
		"all keys of a range":    {&pb.TxnRequest{Compare: mod("a", "c", pb.Compare_GREATER, 2), Success: put}, true},
		"one key of a range":     {&pb.TxnRequest{Compare: mod("a", "c", pb.Compare_GREATER, 3), Success: put}, false},
		"the same value":         {&pb.TxnRequest{Compare: value("b", pb.Compare_EQUAL, "y"), Success: put}, true},
		"a missing value":        {&pb.TxnRequest{Compare: value("c", pb.Compare_NOT_EQUAL, "y"), Success: put}, false},
		"ordered values":         {&pb.TxnRequest{Compare: value("a", pb.Compare_LESS, "y"), Success: put}, true},
		"ordered values, failed": {&pb.TxnRequest{Compare: value("a", pb.Compare_GREATER, "y"), Failure: put}, true},
		"a delete":               {&pb.TxnRequest{Success: del("b", "")}, true},
		"a delete to the end":    {&pb.TxnRequest{Success: del("aa", "\x00")}, true},
		"a delete between keys":  {&pb.TxnRequest{Success: del("aa", "b")}, false},
		"a reversed range":       {&pb.TxnRequest{Success: del("c", "a")}, false},
		"a nested put":           {&pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: put}}}}}, true},
	} {
		if got := keys.changedBy(c.txn); got != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
