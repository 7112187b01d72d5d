package usage

import (
	"context"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Overview implements usagepb.UsageServer.
func (s *Service) Overview(ctx context.Context, r *usagepb.OverviewRequest) (*usagepb.OverviewResponse, error) {
	v, err := newViewer(s.opts.Store.Index(), sqllog.CallerOf(ctx))
	if err != nil {
		return nil, err
	}
	var answer condition.Answer
	var view []byte
	if r.GetProveMs() > 0 { // first, because a proof may bring the state of a backup up to date
		q := condition.Question{Effort: condition.Full, Within: time.Duration(min(max(r.ProveMs, minProveMS), maxProveMS)) * time.Millisecond}
		if v.restricted || r.Passive { // only root may run up a bucket's bill
			q.Effort = condition.Light
		}
		var looking sync.WaitGroup
		if s.opts.View != nil && !v.restricted {
			bounded, cancel := context.WithTimeout(ctx, q.Within)
			defer cancel()
			looking.Go(func() { view = s.opts.View(bounded) })
		}
		answer = s.opts.Conditions.Ask(ctx, q)
		looking.Wait()
	}
	resp := s.check(ctx, sizeTimeout)
	resp.View = view
	conditions := s.opts.Conditions.All()
	answer = answer.Despite(conditions)
	if v.restricted {
		whole := resp
		resp = &usagepb.OverviewResponse{Responder: s.responder(v, s.opts.Counters.unixMS()), Servers: whole.Servers, Alarms: whole.Alarms}
		resp.SharedDatabase = whole.SharedDatabase && r.GetProveMs() > 0 // all such servers lead
		if whole.SizeError != "" {
			resp.SizeError = "only root sees why"
		}
		conditions = s.withhold(conditions, v)
		withholdEvidence(answer, "it needs the role root")
	} else if r.GetPassive() {
		withholdEvidence(answer, "it was not tested")
	}
	if r.GetProveMs() > 0 {
		resp.Promises = health.PromiseMessages(answer)
	}
	resp.Conditions = health.Messages(conditions)
	resp.HasConditions = s.opts.Conditions != nil
	return resp, nil
}

// withhold returns what a user without the role root may know. The use of another user's prefix is not part of that.
func (s *Service) withhold(all []condition.Condition, v *viewer) (shown []condition.Condition) {
	readable := func(r mvcc.Range) bool { return v.ix.CheckRead(v.caller, r) == nil }
	for _, c := range all {
		if c.Name != condition.AtQuota || s.opts.NearQuota(readable) {
			shown = append(shown, health.Withhold(c, health.Root))
		}
	}
	return shown
}

// withholdEvidence leaves what holds without a full test, and what any user may know: whether the store serves, and which conditions break a promise.
func withholdEvidence(answer condition.Answer, why string) {
	for p, e := range answer {
		switch {
		case e.State == condition.Broken, e.State == condition.NotSetUp, p == condition.Serves:
			answer[p] = condition.Evidence{State: e.State, Against: e.Against}
		default:
			answer[p] = condition.Evidence{State: condition.NotShown, Text: why}
		}
	}
}

// Check brings the list of conditions up to date, and returns the overview for root without that list.
// Unlike a client's call, it has the time to count the old versions of a large store.
func (s *Service) Check(ctx context.Context) *usagepb.OverviewResponse {
	return s.check(ctx, countTimeout)
}

func (s *Service) check(ctx context.Context, countFor time.Duration) *usagepb.OverviewResponse {
	number := s.judged.begun.Add(1)
	bounded, cancel := within(ctx, sizeTimeout)
	defer cancel()
	counting, cancel := within(ctx, countFor)
	defer cancel()
	var others sync.WaitGroup
	others.Go(func() { s.opts.Conditions.Refresh(bounded) })
	resp := s.measure(bounded)
	counted := s.countOld(counting, resp)
	others.Wait()
	if s.opts.SyncMode != nil {
		resp.SyncMode = s.opts.SyncMode()
	}
	if s.opts.Disk != nil {
		resp.Disk = s.opts.Disk()
	}
	if ctx.Err() == nil {
		s.judged.report(number, resp, unmeasured{size: resp.SizeError != "", old: !counted})
	}
	return resp
}

// within limits a step to a time, and to half of what the caller has left. So the answer still reaches an impatient client.
func within(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/2)
	}
	return context.WithTimeout(ctx, limit)
}

func (s *Service) measure(ctx context.Context) *usagepb.OverviewResponse {
	o, ix, now := &s.opts, s.opts.Store.Index(), s.opts.Counters.unixMS()
	resp := &usagepb.OverviewResponse{Responder: s.responder(new(viewer), now)}
	leader := o.Leader()
	for _, m := range o.Members() {
		resp.Servers = append(resp.Servers, &usagepb.Server{MemberId: m.ID, Name: m.Name, ClientUrls: m.ClientURLs, Leader: m.ID == leader, Learner: m.IsLearner})
	}
	for _, a := range ix.Alarms() {
		resp.Alarms = append(resp.Alarms, &usagepb.RaisedAlarm{MemberId: a.Member, Type: pb.AlarmType(a.Type).String()})
	}
	resp.SharedDatabase, resp.Revision, resp.Keys, resp.QuotaBytes = o.SharedDatabase, ix.Rev, ix.Keys(), o.QuotaBytes
	resp.Sync, resp.Retained = o.Counters.syncs.report(windowOf(now, keptMS)), s.retained()
	resp.Lineage = ix.Lineage().Encode()
	if o.Backups != nil {
		resp.ScheduledBackup, resp.ContinuousBackup = o.Backups()
	}

	t := o.Counters.writes.trend(now, o.Counters.startedAt())
	resp.CompactRevision, resp.CompactedUnixMs, resp.AutoCompaction = max(ix.Compact, 0), t.compactedAt, o.CompactEvery > 0
	t.everCompacted, t.autoEvery = ix.Compact > 0, o.CompactEvery.Milliseconds()
	if total, inUse, err := o.Size(ctx); err != nil {
		resp.SizeError = err.Error()
	} else {
		resp.SizeBytes, resp.SizeInUseBytes = total, inUse
		t.room, t.hasQuota = o.QuotaBytes-inUse, o.QuotaBytes > 0
	}
	resp.Growth = t.growth()
	return resp
}

// oldCount is the state of the store at a count of its old versions.
type oldCount struct{ size, keys, limit, compact, live int64 }

// recountPart is the part by which the size or the number of keys must change before the old versions are counted again.
const recountPart = 10

func (c *oldCount) holdsFor(now oldCount) bool {
	return c != nil && c.limit == now.limit && c.compact == now.compact &&
		max(now.size-c.size, c.size-now.size) <= c.size/recountPart && now.keys >= c.keys-c.keys/recountPart
}

// countOld sets the sizes of the live keys and of their old versions, if these may be too many. It returns false if it cannot tell.
func (s *Service) countOld(ctx context.Context, o *usagepb.OverviewResponse) bool {
	now := oldCount{size: o.SizeInUseBytes, keys: o.Keys, limit: health.OldBytesLimit(o), compact: o.CompactRevision}
	if o.SharedDatabase {
		now.size = o.SizeBytes // the size in use is only an estimate
	}
	switch last := s.fewOld.Load(); {
	case o.SizeError != "":
		return false
	case now.size < now.limit:
		s.fewOld.Store(nil)
		return true
	case last.holdsFor(now):
		o.LiveBytes = last.live
		return true
	}
	s.opts.Counters.use(s.opts.Counters.unixMS())
	result, err := s.opts.Counters.spaces.get(ctx, spaceCall{index: s.opts.Store.Index, compact: s.opts.Store.Index().Compact, query: spaceQuery{limit: 1}})
	if err != nil {
		return false
	}
	total := result.total.message()
	o.LiveBytes, o.OldBytes = total.GetBytes(), total.GetOldBytes()
	if o.OldBytes < health.OldBytesLimit(o) {
		now.live = o.LiveBytes
		s.fewOld.Store(&now)
	}
	return true
}

// EndConditions clears what Check has found, for good. The list may outlive the store.
func (s *Service) EndConditions() { s.judged.end() }
