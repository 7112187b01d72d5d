package linear

import (
	"errors"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/conformance/history"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"
)

// script builds a history. Requests start in the order in which they are added, and by default do not overlap.
type script struct {
	ops    []*history.Op
	events []*mvccpb.Event
	takes  time.Duration
}

func (s *script) add(op *history.Op) *script {
	op.Begin = time.Duration(10 * len(s.ops))
	op.End = op.Begin + max(1, s.takes)
	s.ops, s.takes = append(s.ops, op), 0
	return s
}

// long makes the next request overlap the given number of later requests.
func (s *script) long(others int) *script {
	s.takes = time.Duration(10*others + 5)
	return s
}

func (s *script) ok(request, response proto.Message, rev int64) *script {
	return s.add(&history.Op{Request: request, Response: withRevision(proto.Clone(response), rev)})
}

func (s *script) refused(request proto.Message, err error) *script {
	return s.add(&history.Op{Request: request, Err: err})
}

func (s *script) unanswered(request proto.Message) *script {
	return s.add(&history.Op{Request: request, Err: rpctypes.ErrGRPCTimeout, Unknown: true})
}

func (s *script) shown(events ...*mvccpb.Event) *script {
	s.events = append(s.events, events...)
	return s
}

func put(key, value string, lease int64) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease}
}

func set(key, value string, lease, create, mod, version int64) *mvccpb.Event {
	return &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), Lease: lease, CreateRevision: create, ModRevision: mod, Version: version}}
}

func gone(key string, rev int64) *mvccpb.Event {
	return &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: []byte(key), ModRevision: rev}}
}

func get(key string) *pb.RangeRequest { return &pb.RangeRequest{Key: []byte(key)} }

func found(events ...*mvccpb.Event) *pb.RangeResponse {
	r := &pb.RangeResponse{Count: int64(len(events))}
	for _, e := range events {
		r.Kvs = append(r.Kvs, e.Kv)
	}
	return r
}

// TestOrder covers overlapping and sequential reads and writes.
func TestOrder(t *testing.T) {
	t.Parallel()
	a, b := set("k", "a", 0, 2, 2, 1), set("k", "b", 0, 2, 3, 2)
	done := &pb.PutResponse{}
	newScript := func() *script { return (&script{}).shown(a, b) }
	verify(t, map[string]script{
		"a read of the old value during the write": *newScript().ok(put("k", "a", 0), done, 2).long(1).ok(put("k", "b", 0), done, 3).ok(get("k"), found(a), 2),
		"a read without an answer":                 *newScript().ok(put("k", "a", 0), done, 2).ok(put("k", "b", 0), done, 3).unanswered(get("k")),
		"overlapping writes, in another order":     *newScript().long(1).ok(put("k", "b", 0), done, 3).ok(put("k", "a", 0), done, 2),
		"a lost answer, and the write is seen":     *newScript().unanswered(put("k", "a", 0)).ok(put("k", "b", 0), done, 3).ok(get("k"), found(b), 3),
		"a lost answer, and the write comes late":  *newScript().unanswered(put("k", "b", 0)).ok(put("k", "a", 0), done, 2).ok(get("k"), found(a), 2).ok(get("k"), found(b), 3),
		"a lost answer, and no write":              *newScript().unanswered(put("k", "c", 0)).ok(put("k", "a", 0), done, 2).ok(put("k", "b", 0), done, 3).ok(get("k"), found(b), 3),
		"a serializable read of the past": *newScript().ok(put("k", "a", 0), done, 2).ok(put("k", "b", 0), done, 3).
			ok(&pb.RangeRequest{Key: []byte("k"), Serializable: true}, found(a), 2),
	}, map[string]script{
		"a read of the old value after the write": *newScript().ok(put("k", "a", 0), done, 2).ok(put("k", "b", 0), done, 3).ok(get("k"), found(a), 2),
		"the old value with the new revision":     *newScript().ok(put("k", "a", 0), done, 2).ok(put("k", "b", 0), done, 3).ok(get("k"), found(a), 3),
		"a read of the future":                    *newScript().ok(put("k", "a", 0), done, 2).ok(get("k"), found(b), 3).ok(put("k", "b", 0), done, 3),
		"sequential writes, in another order":     *newScript().ok(put("k", "b", 0), done, 3).ok(put("k", "a", 0), done, 2),
		"two writes of one revision":              *newScript().ok(put("k", "a", 0), done, 2).ok(put("j", "b", 0), done, 2),
		"a revision that nobody made":             *newScript().ok(put("k", "a", 0), done, 2).ok(get("k"), found(b), 3),
		"a write is seen and then is not":         *newScript().unanswered(put("k", "b", 0)).ok(put("k", "a", 0), done, 2).ok(get("k"), found(b), 3).ok(get("k"), found(a), 2),
		"an answered write is not there":          *(&script{}).shown(a).ok(put("k", "a", 0), done, 2).ok(put("k", "b", 0), done, 3).ok(get("k"), found(a), 2),
		"a write before it was asked for":         *newScript().ok(put("k", "a", 0), done, 2).ok(get("k"), found(b), 3).unanswered(put("k", "b", 0)),
	})
}

// TestLeases covers answered and unanswered grants and revocations.
func TestLeases(t *testing.T) {
	t.Parallel()
	grant, revoke := &pb.LeaseGrantRequest{ID: 7, TTL: 60}, &pb.LeaseRevokeRequest{ID: 7}
	granted := func() *pb.LeaseGrantResponse { return &pb.LeaseGrantResponse{ID: 7, TTL: 60} }
	revoked, done := &pb.LeaseRevokeResponse{}, &pb.PutResponse{}
	a := set("k", "a", 7, 2, 2, 1)
	missing := rpctypes.ErrGRPCLeaseNotFound
	newScript := func() *script { return &script{} }
	held := func() *script { return newScript().shown(a).ok(grant, granted(), 1).ok(put("k", "a", 7), done, 2) }
	verify(t, map[string]script{
		"not granted, then granted":       *newScript().shown(a).unanswered(grant).refused(put("k", "x", 7), missing).ok(put("k", "a", 7), done, 2),
		"never granted":                   *newScript().unanswered(grant).refused(put("k", "x", 7), missing).refused(revoke, missing),
		"revoked with a key":              *held().shown(gone("k", 3)).unanswered(revoke).ok(get("k"), found(), 3).refused(put("k", "b", 7), missing),
		"not revoked":                     *held().shown(set("k", "b", 7, 2, 3, 2)).unanswered(revoke).ok(put("k", "b", 7), done, 3),
		"revoked without a key":           *newScript().ok(grant, granted(), 1).unanswered(revoke).refused(put("k", "b", 7), missing),
		"revoked late":                    *held().shown(gone("k", 3)).unanswered(revoke).ok(get("k"), found(a), 2).ok(get("k"), found(), 3),
		"revoked by an answered one":      *held().shown(gone("k", 3)).ok(revoke, revoked, 3).refused(revoke, missing),
		"the answer's header is of later": *held().shown(gone("k", 3), set("k", "b", 0, 4, 4, 1)).long(1).ok(revoke, revoked, 4).ok(put("k", "b", 0), done, 4),
		"granted and revoked, unanswered": *newScript().shown(a, gone("k", 3)).unanswered(grant).unanswered(revoke).ok(put("k", "a", 7), done, 2).ok(get("k"), found(), 3),
	}, map[string]script{
		"not found after the grant":           *newScript().ok(grant, granted(), 1).refused(put("k", "a", 7), missing),
		"found, then not found":               *newScript().shown(a).unanswered(grant).ok(put("k", "a", 7), done, 2).refused(put("k", "b", 7), missing),
		"not found while it has a key":        *held().unanswered(revoke).refused(put("k", "b", 7), missing),
		"found after the revocation":          *held().shown(gone("k", 3), set("k", "b", 7, 4, 4, 1)).ok(revoke, revoked, 3).ok(put("k", "b", 7), done, 4),
		"not found, and then found":           *newScript().shown(a).ok(grant, granted(), 1).unanswered(revoke).refused(put("k", "x", 7), missing).ok(put("k", "a", 7), done, 2),
		"revoked, and the key is still there": *held().ok(revoke, revoked, 2).ok(get("k"), found(a), 2),
		"used before the grant":               *newScript().shown(a).ok(put("k", "a", 7), done, 2).ok(grant, granted(), 2),
	})
}

// TestCompactions covers answered and unanswered compactions.
func TestCompactions(t *testing.T) {
	t.Parallel()
	a, b := set("k", "a", 0, 2, 2, 1), set("k", "b", 0, 2, 3, 2)
	done, compacted := &pb.PutResponse{}, &pb.CompactionResponse{}
	compact := func(rev int64) *pb.CompactionRequest { return &pb.CompactionRequest{Revision: rev} }
	past := &pb.RangeRequest{Key: []byte("k"), Revision: 2}
	newScript := func() *script {
		return (&script{}).shown(a, b).ok(put("k", "a", 0), done, 2).ok(put("k", "b", 0), done, 3)
	}
	verify(t, map[string]script{
		"the past":                        *newScript().ok(past, found(a), 3),
		"what is left":                    *newScript().ok(compact(2), compacted, 3).ok(past, found(a), 3),
		"compacted":                       *newScript().ok(compact(3), compacted, 3).refused(past, rpctypes.ErrGRPCCompacted).refused(compact(2), rpctypes.ErrGRPCCompacted),
		"perhaps, and yes":                *newScript().unanswered(compact(3)).refused(past, rpctypes.ErrGRPCCompacted),
		"perhaps, and no":                 *newScript().unanswered(compact(3)).ok(past, found(a), 3),
		"perhaps, and then yes":           *newScript().unanswered(compact(3)).ok(past, found(a), 3).refused(past, rpctypes.ErrGRPCCompacted),
		"perhaps, and done a second time": *newScript().unanswered(compact(3)).ok(compact(3), compacted, 3).refused(past, rpctypes.ErrGRPCCompacted),
		"the future":                      *newScript().refused(&pb.RangeRequest{Key: []byte("k"), Revision: 9}, rpctypes.ErrGRPCFutureRev),
	}, map[string]script{
		"the past after it was compacted":      *newScript().ok(compact(3), compacted, 3).ok(past, found(a), 3),
		"not compacted, and refused":           *newScript().refused(past, rpctypes.ErrGRPCCompacted),
		"compacted less, and refused":          *newScript().ok(compact(2), compacted, 3).refused(past, rpctypes.ErrGRPCCompacted),
		"compacted twice":                      *newScript().ok(compact(3), compacted, 3).ok(compact(3), compacted, 3),
		"perhaps, and yes, and then no":        *newScript().unanswered(compact(3)).refused(past, rpctypes.ErrGRPCCompacted).ok(past, found(a), 3),
		"the present is said to be the future": *newScript().refused(&pb.RangeRequest{Key: []byte("k"), Revision: 3}, rpctypes.ErrGRPCFutureRev),
		"a refusal that has no reason":         *newScript().refused(put("k", "c", 0), rpctypes.ErrGRPCNoSpace),
	})
}

// TestDeletions covers a revision that any of several unanswered deletions could have created.
func TestDeletions(t *testing.T) {
	t.Parallel()
	done := &pb.PutResponse{}
	narrow := &pb.DeleteRangeRequest{Key: []byte("k")}
	wide := &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("m")}
	newScript := func() *script {
		return (&script{}).shown(set("k", "a", 0, 2, 2, 1), gone("k", 3), set("k", "b", 0, 4, 4, 1), set("l", "c", 0, 5, 5, 1), gone("k", 6), gone("l", 6))
	}
	rest := func(s *script) script {
		return *s.ok(put("k", "a", 0), done, 2).ok(put("k", "b", 0), done, 4).ok(put("l", "c", 0), done, 5).ok(get("l"), found(), 6)
	}
	verify(t, map[string]script{
		"the wide one is asked for first": rest(newScript().unanswered(wide).unanswered(narrow)),
		"and last":                        rest(newScript().unanswered(narrow).unanswered(wide)),
		"with more than needed":           rest(newScript().unanswered(wide).unanswered(narrow).unanswered(narrow).unanswered(wide)),
	}, map[string]script{
		"only narrow ones": rest(newScript().unanswered(narrow).unanswered(narrow)),
		"only one":         rest(newScript().unanswered(wide)),
	})
}

// verify runs Check on each history. Check must accept those in the first map, and reject those in the second.
func verify(t *testing.T, right, wrong map[string]script) {
	t.Helper()
	for name, s := range right {
		if _, err := Check(s.ops, s.events, time.Minute); err != nil {
			t.Errorf("%s: Check rejected a valid history: %v", name, err)
		}
	}
	for name, s := range wrong {
		if _, err := Check(s.ops, s.events, time.Minute); !errors.Is(err, ErrIllegal) {
			t.Errorf("%s: got %v, want ErrIllegal", name, err)
		}
	}
}
