package sqllog

import (
	"maps"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// keyClass says which writes to a key may be relaxed.
type keyClass int

const (
	strictKey    keyClass = iota // none
	leaseKey                     // an update that keeps the holder
	heartbeatKey                 // any update
	relaxedKey                   // all
)

var resourceClasses = map[string]keyClass{
	"leases": leaseKey, "masterleases": heartbeatKey, "peerserverleases": heartbeatKey, "events": relaxedKey,
}

// rootProof is below the --etcd-prefix of every cluster. No object's key has more parts, so no user can make a false root.
const rootProof = "services/specs/default/kubernetes"

// strictness decides which writes must wait for the disk. Only the commit loop may call the methods that change it.
type strictness struct {
	prefixes []string

	last    int64             // the position of the last strict write
	durable int64             // see forgetDurable
	pending map[string]int64  // the last strict write of each key that could otherwise be relaxed, while that write is ahead
	holders map[string]holder // of the leases that were written since the start
}

// holder is the holder in one version of a lease.
type holder struct {
	name     string
	position int64
}

func newStrictness(prefixes []string) *strictness {
	return &strictness{prefixes: prefixes, pending: map[string]int64{}, holders: map[string]holder{}}
}

func (s *strictness) classOf(ix *mvcc.Index, key string) keyClass {
	class := resourceClass(ix, key)
	named := slices.ContainsFunc(s.prefixes, func(prefix string) bool { return strings.HasPrefix(key, prefix) })
	// An operator's prefix never relaxes a Lease, because a crash could then undo a change of its holder.
	if class != leaseKey && named || key == kube.CompactRevKey {
		return relaxedKey
	}
	return class
}

// IsRoutine reports whether a commit has only heartbeats, events, leases of etcd and compactions, which an idle cluster writes all the time.
// It goes by the keys whose writes may be relaxed, also without Options.Relaxed. An Observer may call it.
func (s *Store) IsRoutine(u Update) bool {
	var rules strictness
	if s.opts.Relaxed != nil {
		rules.prefixes = s.opts.Relaxed.Prefixes
	}
	hasStrictKey := slices.ContainsFunc(u.Events, func(ev *mvcc.Event) bool { return rules.classOf(u.Index, ev.Key) == strictKey })
	return !hasStrictKey && u.AuthAt == 0 && (len(u.Events) > 0 || len(u.Leases) > 0 || u.Compacted)
}

// maxRootBytes limits the search for a cluster's prefix in a key.
const maxRootBytes = 512

// resourceClass returns the class of the resource directly below a cluster's prefix.
func resourceClass(ix *mvcc.Index, key string) keyClass {
	for at := 0; at < maxRootBytes; {
		part, _, ok := strings.Cut(key[at:], "/")
		if !ok {
			break
		}
		root := key[:at]
		if class := resourceClasses[part]; class != strictKey && (kube.IsWellKnownRoot(root) || ix.Get(root+rootProof, ix.Rev) != nil) {
			return class
		}
		at += len(part) + 1
	}
	return strictKey
}

// keyWrite is a put or a delete that a request may make.
type keyWrite struct {
	key                 string
	lease               int64
	isRange, keepsValue bool
}

// appendWrites appends the writes of all branches of a request.
func appendWrites(all []keyWrite, request any) []keyWrite {
	switch r := request.(type) {
	case *pb.PutRequest:
		if r != nil {
			all = append(all, keyWrite{key: string(r.Key), lease: r.Lease, keepsValue: r.IgnoreValue})
		}
	case *pb.DeleteRangeRequest:
		if r != nil {
			all = append(all, keyWrite{key: string(r.Key), isRange: len(r.RangeEnd) > 0})
		}
	case *pb.TxnRequest:
		for _, op := range slices.Concat(r.GetSuccess(), r.GetFailure()) {
			all = appendWrites(all, op.GetRequestPut())
			all = appendWrites(all, op.GetRequestDeleteRange())
			all = appendWrites(all, op.GetRequestTxn())
		}
	}
	return all
}

// isStrict reports whether a write may change a strictKey.
func (s *strictness) isStrict(ix *mvcc.Index, w keyWrite) bool {
	return w.isRange || s.classOf(ix, w.key) == strictKey
}

// change is what one request has added to the log.
type change struct {
	entries []drivers.Entry
	events  []*mvcc.Event
}

// judge returns the position that must be durable before a request is answered, or 0. It must see all requests, in their order.
func (s *strictness) judge(ix *mvcc.Index, request any, c change) int64 {
	if len(c.entries) == 0 {
		return s.judgeUnchanged(ix, request)
	}
	end := c.entries[len(c.entries)-1].Position
	relaxed := mayRelax(request)
	var relaxable []string
	for _, ev := range c.events {
		class := s.classOf(ix, ev.Key)
		// The client of a strict write may have timed out, read the key, and built on it. Its next write must not confirm what a crash can undo.
		followsStrict := s.pending[ev.Key] != 0
		allowed := s.allows(class, ev)
		if !allowed || followsStrict {
			relaxed = false
		}
		if class != strictKey {
			relaxable = append(relaxable, ev.Key)
		}
	}
	if relaxed {
		return 0
	}
	for _, key := range relaxable {
		s.pending[key] = end
	}
	s.last = end
	return end
}

// judgeUnchanged is for a request that has changed nothing. It may repeat a strict one that has timed out, and must then wait too.
func (s *strictness) judgeUnchanged(ix *mvcc.Index, request any) int64 {
	switch r := request.(type) {
	case *pb.AlarmRequest:
		if r.Action == pb.AlarmRequest_GET {
			return 0
		}
	case *pb.LeaseRevokeRequest:
		return s.last
	}
	strict := func(w keyWrite) bool { return s.isStrict(ix, w) || s.pending[w.key] != 0 }
	if !mayRelax(request) || slices.ContainsFunc(appendWrites(nil, request), strict) {
		return s.last
	}
	return 0
}

// mayRelax reports whether a request is relaxed, provided that all its changes of keys are.
func mayRelax(request any) bool {
	switch request.(type) {
	case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.TxnRequest, *pb.CompactionRequest,
		*pb.LeaseGrantRequest, *pb.LeaseRevokeRequest, *mvcc.Expire, *mvcc.Checkpoint:
		return true
	}
	return false
}

// allows reports whether a class lets a change be relaxed. It notes the holder of a lease.
func (s *strictness) allows(class keyClass, ev *mvcc.Event) bool {
	switch class {
	case heartbeatKey:
		return ev.Prev().Position != 0 && !ev.Tombstone()
	case leaseKey:
		before, name := s.holders[ev.Key], kube.PeekObject(ev.Value).LeaseHolder()
		if name == "" {
			delete(s.holders, ev.Key)
			return false
		}
		s.holders[ev.Key] = holder{name, ev.Position}
		return before == holder{name, ev.Prev().Position} // the version that this write replaces had the same holder
	}
	return class == relaxedKey
}

// forgetDurable drops the strict writes up to the durable position.
func (s *strictness) forgetDurable(position int64) {
	if position > s.durable {
		s.durable = position
		maps.DeleteFunc(s.pending, func(_ string, at int64) bool { return at <= position })
	}
}
