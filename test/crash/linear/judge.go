package linear

import (
	"hash/maphash"
	"slices"

	"github.com/keelson-io/keelson/test/conformance/history"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"
)

// call is one operation that porcupine must order.
type call struct {
	op   *history.Op
	kind kind
	// answer is the response without its headers.
	answer proto.Message
	// makes lists the revisions that an unanswered request may have created.
	makes []int64
}

type kind int

const (
	// answered is a request with its answer.
	answered kind = iota
	// observed is the header of a lease or compaction response. The model treats this header as a separate read of the revision.
	observed
	// announced marks the start of an unanswered lease grant, revocation or compaction. These can take effect without an event.
	announced
	// shownLater is an unanswered request that may have created a revision.
	shownLater
)

// judge implements the model of etcd for porcupine. judge.shown holds the events that a watcher received.
type judge struct {
	shown *history.Model
	seed  maphash.Seed
}

// step returns the state after a call, or nil if the call's answer is impossible in s.
func (j *judge) step(s *state, c *call) *state {
	switch c.kind {
	case observed:
		if s.rev == c.op.Revision() {
			return s
		}
		return nil
	case announced:
		return j.announce(s, c.op.Request)
	case shownLater:
		if s.rev == j.shown.Last() {
			return s // all revisions were created by other requests, so this request had no effect
		}
		if !slices.Contains(c.makes, s.rev+1) {
			return nil
		}
		return j.asShown(s, c.op.Request)
	}
	if c.op.Err != nil {
		return j.refuse(s, c.op)
	}
	switch r := c.op.Request.(type) {
	case *pb.LeaseGrantRequest:
		if _, ok := s.leases[r.ID]; ok || !proto.Equal(c.answer, &pb.LeaseGrantResponse{ID: r.ID, TTL: r.TTL}) {
			return nil
		}
		return s.withLease(j.seed, r.ID, &lease{})
	case *pb.LeaseRevokeRequest:
		return j.revoke(s, c.op)
	case *pb.CompactionRequest:
		if r.Revision <= s.compacted || r.Revision > s.rev {
			return nil
		}
		return s.compactAt(r.Revision)
	}
	return j.answer(s, c)
}

// announce records that an unanswered request may take effect from now on.
func (j *judge) announce(s *state, request proto.Message) *state {
	switch r := request.(type) {
	case *pb.LeaseGrantRequest:
		return s.withLease(j.seed, r.ID, &lease{unsure: true})
	case *pb.LeaseRevokeRequest:
		if l, ok := s.leases[r.ID]; ok {
			l.revoking = true
			return s.withLease(j.seed, r.ID, &l)
		}
	case *pb.CompactionRequest:
		return s.perhapsCompacted(j.seed, r.Revision)
	}
	return s
}

// answer executes a key-value request on the model. It returns the new state, or nil if the response differs from the recorded one.
func (j *judge) answer(s *state, c *call) *state {
	rev := c.op.Revision()
	if rev != s.rev && rev != s.rev+1 {
		return nil
	}
	leases, revs := s.requirements(c.op.Request)
	if s = s.assumeLeases(j.seed, leases); s == nil || !s.canRead(revs) {
		return nil
	}
	o := history.Execute(s.keys, c.op.Request, s.rev+1, s.past)
	if len(o.Events) > 0 {
		s = s.change(j.seed, o)
	}
	if s.rev != rev || !proto.Equal(o.Response, c.answer) {
		return nil
	}
	return s
}

// asShown executes a request on the model and returns the new state.
// It returns nil if the resulting events differ from the events that the watcher received.
func (j *judge) asShown(s *state, request proto.Message) *state {
	leases, revs := s.requirements(request)
	if s = s.assumeLeases(j.seed, leases); s == nil || !s.canRead(revs) {
		return nil
	}
	o := history.Execute(s.keys, request, s.rev+1, s.past)
	if len(o.Events) == 0 || !j.isShown(s.rev+1, o.Events) {
		return nil
	}
	s = s.change(j.seed, o)
	if r, ok := request.(*pb.LeaseRevokeRequest); ok {
		s = s.withLease(j.seed, r.ID, nil)
	}
	return s
}

func (j *judge) isShown(rev int64, events []*mvccpb.Event) bool {
	return rev <= j.shown.Last() && history.SameEvents(events, j.shown.Events(rev))
}

// revoke applies an answered lease revocation to s. The response does not say which revision deleted the lease's keys,
// so revoke finds that revision in the events that the watcher received.
func (j *judge) revoke(s *state, op *history.Op) *state {
	id := op.Request.(*pb.LeaseRevokeRequest).ID
	if s.keys.Holds(id) {
		s = j.asShown(s, op.Request)
	} else if s = s.assumeLeases(j.seed, []int64{id}); s != nil {
		s = s.withLease(j.seed, id, nil)
	}
	if s == nil || op.Revision() < s.rev {
		return nil
	}
	return s
}

// refuse checks a request that the server refused. It returns the next state, or nil if op's error is impossible in s.
// The next state may differ from s, because an error can prove that an earlier, unanswered request took effect.
func (j *judge) refuse(s *state, op *history.Op) *state {
	leases, revs := s.requirements(op.Request)
	compaction, compacts := op.Request.(*pb.CompactionRequest)
	switch {
	case history.Is(op.Err, rpctypes.ErrGRPCLeaseNotFound):
		return s.assumeLeaseMissing(j.seed, leases)
	case history.Is(op.Err, rpctypes.ErrGRPCCompacted) && compacts:
		return s.assumeCompacted(compaction.Revision, true)
	case history.Is(op.Err, rpctypes.ErrGRPCCompacted):
		for _, rev := range revs {
			if rev == 0 {
				continue
			}
			if next := s.assumeCompacted(rev, false); next != nil {
				return next
			}
		}
	case history.Is(op.Err, rpctypes.ErrGRPCFutureRev) && compacts:
		if compaction.Revision > s.rev {
			return s
		}
	case history.Is(op.Err, rpctypes.ErrGRPCFutureRev):
		if slices.ContainsFunc(revs, func(rev int64) bool { return rev > s.rev }) {
			return s
		}
	}
	return nil
}
