package usage

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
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
	largest, counted := s.countOld(counting, resp)
	others.Wait()
	if s.opts.SyncMode != nil {
		resp.SyncMode = s.opts.SyncMode()
	}
	if s.opts.Disk != nil {
		resp.Disk = s.opts.Disk()
	}
	if ctx.Err() == nil {
		var setup health.Setup
		if s.opts.Setup != nil {
			setup = s.opts.Setup()
		}
		setup.Largest, setup.RepairBackup = largest, s.opts.RepairBackup
		s.judged.report(measured{resp, number, counted}, setup.Judge(resp))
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

// countOld sets the sizes of the live keys and of their old versions, if the store is full or the old versions may be too many.
// It then returns the largest part too. The second result is false if it cannot tell.
func (s *Service) countOld(ctx context.Context, o *usagepb.OverviewResponse) (*health.Part, bool) {
	now := oldCount{size: o.SizeInUseBytes, keys: o.Keys, limit: health.OldBytesLimit(o), compact: o.CompactRevision}
	if o.SharedDatabase {
		now.size = o.SizeBytes // the size in use is only an estimate
	}
	switch last := s.fewOld.Load(); {
	case o.SizeError != "":
		return nil, false
	case health.Full(o): // an earlier count could name keys that the operator has just deleted
	case now.size < now.limit:
		s.fewOld.Store(nil)
		return nil, true
	case last.holdsFor(now):
		o.LiveBytes = last.live
		return nil, true
	}
	s.opts.Counters.use(s.opts.Counters.unixMS())
	result, err := s.opts.Counters.spaces.get(ctx, spaceCall{index: s.opts.Store.Index, compact: s.opts.Store.Index().Compact, query: spaceQuery{limit: 1}})
	if err != nil {
		return nil, false
	}
	total := result.total.message()
	o.LiveBytes, o.OldBytes = total.GetBytes(), total.GetOldBytes()
	if o.OldBytes < health.OldBytesLimit(o) {
		now.live = o.LiveBytes
		s.fewOld.Store(&now)
	}
	return result.largest(), true
}

// EndConditions clears what Check has found, for good. The list may outlive the store.
func (s *Service) EndConditions() { s.judged.end() }

// takeoverMS is the time that a server which comes into charge has to find the backups that another has made.
const takeoverMS = 120_000

// verdicts reports the conditions that follow from overviews. Checks overlap, and each may fail to measure something. So for each
// measure, the latest check that has it decides.
type verdicts struct {
	part  *condition.Part
	begun atomic.Int64 // numbers the checks

	mu sync.Mutex
	// by has the deciding check of each measure.
	by [condition.Bases]struct {
		number int64
		found  []condition.Condition
	}
	standbyAt int64 // the last time at which this server was not in charge of the backups
	ended     bool
}

// measured is the overview of one check.
type measured struct {
	*usagepb.OverviewResponse
	number int64
	// counted is false if the size of the old versions is unknown.
	counted bool
}

func (v *verdicts) report(m measured, judged []condition.Condition) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.ended {
		return
	}
	var found [condition.Bases][]condition.Condition
	takingOver := v.takingOver(m.OverviewResponse)
	for _, c := range judged {
		if c.Name != condition.BackupLate || !takingOver {
			basis := c.Name.Kind().Basis
			found[basis] = append(found[basis], c)
		}
	}
	var all []condition.Condition
	for b, lacking := range [condition.Bases]bool{condition.BySize: m.SizeError != "", condition.ByOldVersions: !m.counted} {
		if !lacking && m.number > v.by[b].number {
			v.by[b].number, v.by[b].found = m.number, found[b]
		}
		all = append(all, v.by[b].found...)
	}
	v.part.Report(all...)
}

// takingOver reports whether the age of a backup may only be out of date, because another server was in charge until lately.
func (v *verdicts) takingOver(o *usagepb.OverviewResponse) bool {
	now := o.GetResponder().GetNowUnixMs()
	if !o.ScheduledBackup.GetInCharge() && !o.ContinuousBackup.GetInCharge() {
		v.standbyAt = now
	}
	return now-v.standbyAt < takeoverMS && !o.ScheduledBackup.GetFailing() && !o.ContinuousBackup.GetFailing()
}

func (v *verdicts) end() {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.ended = true
	v.part.Report()
}

const (
	// rowBytes estimates what an entry of the log takes beside its key and value.
	rowBytes = 64
	// growthMS is the window of the growth. With less than minGrowthMS of it there is no estimate.
	growthMS, minGrowthMS = 60_000, 5_000
	// kubeCompactionMS is how often Kubernetes' API server compacts by default.
	kubeCompactionMS = 300_000
)

// trend has what the growth is estimated from. Times are in milliseconds.
//
// The size of the database is no good basis: it rises and falls with each compaction, and it lags behind the writes. So the growth is
// that of the live keys, as long as compactions come in time to free the old versions. Otherwise every write counts.
type trend struct {
	now, started int64
	// written is the sum of the writes in the last "measured" milliseconds.
	written  writeCounts
	measured int64
	// These are the times of the last two compactions that the server has seen, or 0.
	compactedAt, compactedBefore int64
	// everCompacted is set if the store has a compact revision. autoEvery is the period of the automatic compaction, or 0.
	everCompacted bool
	autoEvery     int64
	// room is the quota minus the size in use.
	room     int64
	hasQuota bool
}

func (w *writes) trend(now, started int64) trend {
	in := windowOf(now, growthMS)
	w.mu.Lock()
	defer w.mu.Unlock()
	t := trend{now: now, started: started, measured: now - max(in.from, started), compactedAt: w.compactedAt, compactedBefore: w.compactedBefore}
	if w.recent != nil {
		t.written = w.recent.total.sum(in)
	}
	return t
}

// nextCompaction returns the time until the next compaction. The second result is false if none is expected, or if two were missed.
func (t trend) nextCompaction() (int64, bool) {
	every := cmp.Or(t.autoEvery, kubeCompactionMS)
	if t.compactedBefore != 0 {
		every = t.compactedAt - t.compactedBefore
	}
	last := cmp.Or(t.compactedAt, t.started)
	expected := (t.everCompacted || t.autoEvery > 0) && t.now-last < 3*max(every, kubeCompactionMS)
	return max(last+every-t.now, 0), expected
}

// growth returns nil if too little time was measured.
func (t trend) growth() *usagepb.Growth {
	if t.measured < minGrowthMS {
		return nil
	}
	w := t.written
	perMS := float64(w.bytes+rowBytes*w.writes) / float64(t.measured)
	// Right after a compaction the size still includes what the compaction is about to free.
	settled := t.now-t.compactedAt > growthMS
	if wait, expected := t.nextCompaction(); expected && !(t.hasQuota && settled && perMS*float64(wait) >= float64(t.room)) {
		perMS = float64(w.live+rowBytes*(w.newKeys-w.deletes)) / float64(t.measured)
	}
	g := &usagepb.Growth{BytesPerSecond: perMS * 1000, MeasuredMs: t.measured}
	if t.hasQuota && perMS > 0 {
		// The upper limit keeps the result within a time.Duration.
		g.FullInMs = int64(min(max(float64(t.room)/perMS, 1), math.MaxInt64/2e6))
	}
	return g
}

// syncBounds are the upper bounds of the buckets, in microseconds. A longer sync counts for the last one.
var syncBounds = [...]int64{
	100, 200, 500, 1e3, 2e3, 3e3, 5e3, 7e3, 10e3, 15e3, 25e3, 50e3, 100e3, 250e3, 500e3, 1e6, 2e6, 5e6, 10e6, 60e6, 3600e6,
}

type syncCounts [len(syncBounds)]uint32

// syncs is a histogram of the recent syncs of the disk.
type syncs struct {
	mu     sync.Mutex
	recent *[periods]cell[syncCounts]
}

// Synced records the duration of a sync that made writes durable.
func (c *Counters) Synced(took time.Duration) {
	now, s := c.unixMS(), &c.syncs
	c.use(now)
	bucket, _ := slices.BinarySearch(syncBounds[:len(syncBounds)-1], took.Microseconds())
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.recent == nil {
		s.recent = new([periods]cell[syncCounts])
	}
	current(s.recent[:], now/periodMS)[bucket]++
}

func (s *syncs) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recent = nil
}

// report returns nil if the window has no sync.
func (s *syncs) report(w window) *usagepb.SyncTime {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.recent == nil {
		return nil
	}
	var t usagepb.SyncTime
	var sums [len(syncBounds)]int64
	for period := range w.each(periodMS) {
		for i, n := range valueAt(s.recent[:], period) {
			sums[i] += int64(n)
			t.Count += int64(n)
		}
	}
	if t.Count == 0 {
		return nil
	}
	below := int64(0)
	for i, n := range sums {
		if below*2 < t.Count {
			t.MedianUs = syncBounds[i]
		}
		if below*100 < t.Count*99 {
			t.P99Us = syncBounds[i]
		}
		if n > 0 {
			t.MaxUs = syncBounds[i]
		}
		below += n
	}
	return &t
}
