package load

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/test/conformance/history"
)

// Record is the model of an era.
type Record struct {
	first     int64
	revisions []*revision // from first on
	requests  int
}

type revision struct {
	events  []*mvccpb.Event
	state   history.State
	arrived time.Time // when a watcher has first got it
	cause   *op
}

func newRecord(base *pb.RangeResponse) Record {
	state := history.State{}
	for _, kv := range base.Kvs {
		state[string(kv.Key)] = kv
	}
	return Record{first: base.Header.Revision, revisions: []*revision{{state: state, arrived: time.Now()}}}
}

// First returns the revision at which the era began.
func (r *Record) First() int64 { return r.first }

// Last returns the last revision.
func (r *Record) Last() int64 { return r.first + int64(len(r.revisions)) - 1 }

// Requests returns how many requests the clients have sent.
func (r *Record) Requests() int { return r.requests }

// State returns all keys at a revision from First to Last.
func (r *Record) State(rev int64) history.State { return r.at(rev).state }

// Committed returns the times between which a revision was made. notBefore is zero if it is unknown.
func (r *Record) Committed(rev int64) (notBefore, notAfter time.Time) {
	for earlier := rev; earlier > r.first && notBefore.IsZero(); earlier-- {
		if cause := r.at(earlier).cause; cause != nil && cause.err == nil {
			notBefore = cause.sent
		}
	}
	return notBefore, r.at(rev).arrived
}

func (r *Record) at(rev int64) *revision { return r.revisions[rev-r.first] }

// learn extends the model by the events of a watcher of all keys.
func (e *Era) learn(events []*mvccpb.Event) {
	for {
		rev := e.Last() + 1
		own := slices.DeleteFunc(slices.Clone(events), func(ev *mvccpb.Event) bool { return ev.Kv.ModRevision != rev })
		if len(own) == 0 {
			return
		}
		state := maps.Clone(e.State(rev - 1))
		for _, ev := range own {
			if state[string(ev.Kv.Key)] = ev.Kv; ev.Type == mvccpb.Event_DELETE {
				delete(state, string(ev.Kv.Key))
			}
		}
		e.revisions = append(e.revisions, &revision{events: own, state: state, arrived: time.Now()})
		for _, check := range e.due[rev] {
			check()
		}
		delete(e.due, rev)
	}
}

// when runs a check as soon as the model has a revision that a client has seen.
func (e *Era) when(rev int64, check func()) {
	if e.seen = max(e.seen, rev); rev <= e.Last() {
		check()
	} else {
		e.due[rev] = append(e.due[rev], check)
	}
}

func (e *Era) checkModelIsWhole() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.Last() < e.seen {
		return fmt.Errorf("clients have seen revision %d, but no watcher gets revision %d", e.seen, e.Last()+1)
	}
	return nil
}

// mayBeCompacted reports whether a compaction may have passed a revision.
func (e *Era) mayBeCompacted(rev int64) bool { return rev < e.mayCompact || e.othersCompact > 0 }

// explainRevisions finds a cause for each revision that no answer has claimed. It uses the causes up, so an audit after Finish
// must not explain a revision again.
func (e *Era) explainRevisions() {
	for rev := max(e.first, e.explained) + 1; rev <= e.Last(); rev++ {
		e.explained = rev
		r := e.at(rev)
		if r.cause != nil {
			continue
		}
		ended := e.leaseEndedAt(rev)
		if ended != nil && ended.mayEnd(r.arrived) {
			if ended.revoked.IsZero() {
				e.opts.Reached(pathExpiry)
			}
			continue
		}
		i := slices.IndexFunc(e.unanswered, func(o *op) bool {
			return o.floor < rev && !o.sent.After(r.arrived) && history.SameEvents(e.execute(o, rev).Events, r.events)
		})
		switch {
		case i >= 0:
			r.cause = e.unanswered[i]
			e.unanswered = slices.Delete(e.unanswered, i, i+1)
			e.opts.Reached(pathUnknownDone)
		case e.byLockService(r):
		case ended != nil:
			e.noteEnd(ended, r.arrived, fmt.Sprint("revision ", rev, " deletes its keys"))
		default:
			e.broken(Linearizable, "no request explains %s, seen at %s", describe(r.events), clock(r.arrived))
		}
	}
}

func describe(events []*mvccpb.Event) string {
	var words []string
	for _, ev := range events[:min(len(events), 8)] {
		words = append(words, fmt.Sprintf("%d: %v %s %.14q", ev.Kv.ModRevision, ev.Type, ev.Kv.Key, ev.Kv.Value))
	}
	return fmt.Sprintf("%d events [%s]", len(events), strings.Join(words, ", "))
}
