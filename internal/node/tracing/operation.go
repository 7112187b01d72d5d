package tracing

import (
	"slices"
	"strconv"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.opentelemetry.io/otel/attribute"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// streamedRange is the request of RangeStream.
type streamedRange struct{ *pb.RangeRequest }

// operation returns the name and the attributes of etcd's span for a request. The name is empty if etcd has no such span.
func operation(req any) (string, []attribute.KeyValue) {
	type attrs = []attribute.KeyValue
	number, flag := attribute.Int64, attribute.Bool
	switch r := req.(type) {
	case *pb.RangeRequest:
		return "range", append(rangeAttributes(r), flag("keys_only", r.KeysOnly))
	case streamedRange:
		return "range_streaming", rangeAttributes(r.RangeRequest)
	case *pb.PutRequest:
		return "put", attrs{text("key", r.Key)}
	case *pb.DeleteRangeRequest:
		return "delete_range", attrs{text("range_begin", r.Key), text("range_end", r.RangeEnd)}
	case *pb.TxnRequest:
		return "txn", txnAttributes(r)
	case *pb.CompactionRequest:
		return "compact", attrs{flag("is_physical", r.Physical), number("rev", r.Revision)}
	case *pb.LeaseGrantRequest:
		return "lease_grant", attrs{number("id", r.ID), number("ttl", r.TTL)}
	case *pb.LeaseRevokeRequest:
		return "lease_revoke", attrs{number("id", r.ID)}
	case *pb.LeaseKeepAliveRequest:
		return "lease_renew", attrs{number("id", r.ID)}
	case *pb.WatchRequest:
		if w := r.GetCreateRequest(); w != nil {
			return "watch", attrs{
				text("key", w.Key), text("range_end", w.RangeEnd), number("start_rev", w.StartRevision),
				flag("progress_notify", w.ProgressNotify), flag("prev_kv", w.PrevKv), flag("fragment", w.Fragment),
			}
		}
	}
	return "", nil
}

func rangeAttributes(r *pb.RangeRequest) []attribute.KeyValue {
	return []attribute.KeyValue{
		text("range_begin", r.Key), text("range_end", r.RangeEnd),
		attribute.Int64("rev", r.Revision), attribute.Int64("limit", r.Limit), attribute.Bool("count_only", r.CountOnly),
	}
}

func txnAttributes(r *pb.TxnRequest) []attribute.KeyValue {
	var compared, key []byte
	var kind string
	var lease int64
	if len(r.Compare) > 0 {
		compared = r.Compare[0].GetKey()
	}
	for _, request := range slices.Backward(r.Success) { // backwards, so that the first operation wins
		switch op := request.GetRequest().(type) {
		case *pb.RequestOp_RequestPut:
			kind, key, lease = "put", op.RequestPut.GetKey(), op.RequestPut.GetLease()
		case *pb.RequestOp_RequestRange:
			kind, key = "range", op.RequestRange.GetKey()
		case *pb.RequestOp_RequestDeleteRange:
			kind, key = "delete_range", op.RequestDeleteRange.GetKey()
		case *pb.RequestOp_RequestTxn:
			kind = "txn"
		}
	}
	return []attribute.KeyValue{
		text("compare_first_key", compared), text("success_first_key", key), text("success_first_type", kind),
		attribute.Int64("success_first_lease", lease), attribute.Int("compare_len", len(r.Compare)), attribute.Int("success_len", len(r.Success)),
		attribute.Int("failure_len", len(r.Failure)), attribute.Bool("read_only", mvcc.ReadOnly(r)),
	}
}

// maxText is how many bytes of a key or a message a span keeps. A collector refuses a batch of spans above 4 MiB.
const maxText = 512

func text[T string | []byte](name string, s T) attribute.KeyValue {
	return attribute.String(name, valid(s))
}

// valid shortens s, and quotes it as in Go if it is not UTF-8. One invalid text would fail the export of all spans in its batch.
func valid[T string | []byte](s T) string {
	n, more := len(s), ""
	if n > maxText {
		for n, more = maxText, "…"; n > maxText-utf8.UTFMax && !utf8.RuneStart(s[n]); {
			n--
		}
	}
	if kept := string(s[:n]); utf8.ValidString(kept) {
		return kept + more
	}
	return strconv.Quote(string(s[:n])) + more
}
