package condition

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/base/contain"
)

// Promise names something that an operator relies on. It is a label of the metric, and must never change.
type Promise string

const (
	// Serves means that a request which needs a quorum has just succeeded.
	Serves Promise = "serves"
	// Restart means that the files and certificates on the disk would start the server, and that its peers would accept them.
	Restart Promise = "restart"
	// Failover means that the others could take over from any one member, and would admit a replacement.
	Failover Promise = "failover"
	// Restore means that the destination has an unbroken backup of this store, and that a plain restore would choose it.
	Restore Promise = "restore"
	// None is for a proof that only looks for conditions. Its other evidence is ignored.
	None Promise = ""
)

// Promises lists the promises in the order in which views show them.
var Promises = []Promise{Serves, Restart, Failover, Restore}

// State says whether a promise holds. The zero State means that another server has the evidence.
type State string

const (
	// Broken means that a condition stands against the promise.
	Broken State = "broken"
	// NotKnown means that evidence should exist, but is missing or late.
	NotKnown State = "not_known"
	// NotSetUp means that the settings do not aim at the promise.
	NotSetUp State = "not_set_up"
	// NotShown means that this user, etcd or the datastore cannot give evidence.
	NotShown State = "not_shown"
	// Kept means that all evidence is fresh and good.
	Kept State = "kept"
)

// States lists the states. Each outweighs the later ones.
var States = []State{Broken, NotKnown, NotSetUp, NotShown, Kept}

// Well reports whether the state lets a store count as well. A state of a later version does not.
func (s State) Well() bool { return s == NotSetUp || s == NotShown || s == Kept }

// Evidence is what is known about a promise.
type Evidence struct {
	State State
	// Text is a clause that explains NotKnown, NotSetUp or NotShown. It has no values or secrets.
	Text string
	// Against has the conditions that make the state Broken.
	Against []Condition
	// Reach is set if Restore is kept.
	Reach *Reach
}

// Reach is the span of time that a backup can restore.
type Reach struct {
	// Lag is the age of the newest state in the backup. It is 0 if the backup has every write.
	Lag time.Duration
	// Oldest is zero if the clock was not set then.
	Oldest time.Time
}

// KeptUnless returns evidence that is Broken by the conditions, or Kept if there are none.
func KeptUnless(against ...Condition) Evidence {
	if len(against) > 0 {
		return Evidence{State: Broken, Against: against}
	}
	return Evidence{State: Kept}
}

// Weigh joins the evidence of several parts or servers. The first of States that any of them has decides.
func Weigh(all ...Evidence) (sum Evidence) {
	i := slices.IndexFunc(States, func(s State) bool {
		return slices.ContainsFunc(all, func(e Evidence) bool { return e.State == s })
	})
	if i < 0 {
		return sum
	}
	sum.State = States[i]
	var texts []string
	for _, e := range all {
		if e.State != sum.State {
			continue
		}
		if e.Text != "" && !slices.Contains(texts, e.Text) {
			texts = append(texts, e.Text)
		}
		for _, c := range e.Against {
			if !slices.ContainsFunc(sum.Against, func(known Condition) bool { return known.Name == c.Name }) {
				sum.Against = append(sum.Against, c)
			}
		}
		sum.Reach = sum.Reach.extend(e.Reach)
	}
	sum.Text = strings.Join(texts, "; ")
	return sum
}

// extend returns what two backups reach together. Either may be nil.
func (r *Reach) extend(other *Reach) *Reach {
	switch {
	case other == nil:
		return r
	case r == nil:
		return other
	}
	both := &Reach{Lag: min(r.Lag, other.Lag), Oldest: r.Oldest}
	if r.Oldest.IsZero() || !other.Oldest.IsZero() && other.Oldest.Before(r.Oldest) {
		both.Oldest = other.Oldest
	}
	return both
}

// Despite returns the evidence for p while these conditions hold. Only a condition breaks a promise, so each broken one has a remedy.
func (p Promise) Despite(e Evidence, holding []Condition) Evidence {
	against := slices.DeleteFunc(slices.Clone(holding), func(c Condition) bool { return !slices.Contains(c.Name.Kind().Breaks, p) })
	if len(against) == 0 || e.State == NotSetUp {
		return e
	}
	return Weigh(e, KeptUnless(against...))
}

// The code below gathers the evidence for the promises.
//
//   - A promise is broken only if a condition holds, which has the advice. The absence of conditions keeps no promise.
//   - A promise is kept only if each of its proofs says so in a run that began after the question. A late proof makes it unknown.
//   - A proof changes no revision. With Light effort it writes nothing, and makes no request that a bucket charges for.
//   - After a condition, or a Full run without a result, a proof runs with Full effort until it succeeds. So a cheaper run ends no doubt.
//     A bucket charges for those runs, so the regular checks of Restore come at growing intervals.

// Effort says how much a Proof may cost.
type Effort int

const (
	// Light is for the regular checks. The proof may rely on what the server's own work has shown lately.
	Light Effort = iota
	// Full is for an operator's question. The proof tries things out.
	Full
)

// Proof gathers one part's evidence for a promise. The conditions in Evidence.Against hold until a run ends in time. If ctx ends first, the
// proof should return NotKnown at once, and say what it has waited for. Its runs do not overlap.
type Proof func(ctx context.Context, effort Effort) Evidence

// Always returns a Proof for what follows from the settings.
func Always(state State, text string) Proof {
	return func(context.Context, Effort) Evidence { return Evidence{State: state, Text: text} }
}

// Question asks for fresh evidence.
type Question struct {
	Effort Effort
	// Within is the time that the proofs have.
	Within time.Duration
}

const (
	// returnTime is how long a proof may take to return after its time is up.
	returnTime    = 200 * time.Millisecond
	maxDoubtPause = 10 * time.Minute
	// staleAfter is the age from which the metric ignores evidence. It spans several regular checks.
	staleAfter = 3 * time.Minute
)

type prover struct {
	promise Promise
	subject string
	run     func(effort Effort, deadline time.Time) Evidence
	turn    chan struct{} // full while the proof runs

	// The turn guards these fields. They describe the last run.
	last     Evidence
	effort   Effort
	question int64 // the number of the newest question when it began
	ranAt    time.Time
	// doubtedAt is set after a condition, or a Full run without a result. The proof then runs with Full effort until it succeeds, because a
	// Light run would not see the fault, and would keep the promise.
	doubtedAt time.Time
}

// Prove makes Ask call a proof, with ctx, until ctx ends. The subject names what it examines, such as "the witness".
// The returned function drops the proof, and ends its conditions.
func (l *List) Prove(ctx context.Context, promise Promise, subject string, proof Proof) (stop func()) {
	if l == nil {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	part := l.NewPart()
	p := &prover{promise: promise, subject: subject, turn: make(chan struct{}, 1)}
	p.run = func(effort Effort, deadline time.Time) (e Evidence) {
		e = Evidence{State: NotKnown, Text: "the server is stopping"}
		defer contain.Catch(ctx)
		if ctx.Err() != nil {
			return e
		}
		defer l.watchForHang(ctx)()
		bounded, cancel := context.WithDeadline(ctx, deadline)
		defer cancel()
		found := proof(bounded, effort)
		if found.State == NotKnown && bounded.Err() != nil {
			return found // it has disproved no condition
		}
		if !part.reportWhile(ctx, found.Against) {
			return e
		}
		return found
	}
	l.mu.Lock()
	l.provers = append(l.provers, p)
	l.mu.Unlock()
	return func() {
		cancel()
		l.mu.Lock()
		l.provers = slices.DeleteFunc(l.provers, func(other *prover) bool { return other == p })
		l.mu.Unlock()
		part.Report()
	}
}

// Answer has the evidence for each promise.
type Answer map[Promise]Evidence

// Unanswered returns an Answer in which nothing is known.
func Unanswered(why string) Answer {
	all := Answer{}
	for _, p := range Promises {
		all[p] = Evidence{State: NotKnown, Text: why}
	}
	return all
}

// Well reports whether the state of each promise is well.
func (a Answer) Well() bool {
	return !slices.ContainsFunc(Promises, func(p Promise) bool { return !a[p].State.Well() })
}

// Despite returns the answer while these conditions hold.
func (a Answer) Despite(holding []Condition) Answer {
	all := Answer{}
	for _, p := range Promises {
		e, ok := a[p]
		if !ok {
			e = Evidence{State: NotKnown, Text: "nothing has checked it yet"}
		}
		all[p] = p.Despite(e, holding)
	}
	return all
}

// Ask runs all proofs at once. The result lacks the conditions of other parts: see Answer.Despite.
func (l *List) Ask(ctx context.Context, q Question) Answer {
	if l == nil {
		return nil
	}
	l.mu.Lock()
	provers := slices.Clone(l.provers)
	l.mu.Unlock()
	number := l.questions.Add(1)
	found := make([]Evidence, len(provers))
	var asking sync.WaitGroup
	for i, p := range provers {
		asking.Go(func() { found[i] = l.askOne(ctx, p, q, number) })
	}
	asking.Wait()
	answer := Answer{}
	for i, p := range provers {
		answer[p.promise] = Weigh(answer[p.promise], found[i])
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if ctx.Err() == nil && number > l.latest.question {
		l.latest = datedAnswer{maps.Clone(answer), number, time.Now()}
	}
	return answer
}

type datedAnswer struct {
	Answer
	question int64
	at       time.Time
}

// askOne returns the evidence of a run that began after the question, because an earlier run may have missed a fault. Questions that wait
// for the same turn share one run.
func (l *List) askOne(ctx context.Context, p *prover, q Question, number int64) Evidence {
	late := Evidence{State: NotKnown, Text: "the check of " + p.subject + " has not finished in time"}
	deadline := time.Now().Add(q.Within)
	select {
	case p.turn <- struct{}{}:
	case <-time.After(q.Within):
		return late
	case <-ctx.Done():
		return late
	}
	result := make(chan Evidence, 1)
	go func() {
		defer func() { <-p.turn }()
		if p.question < number || p.effort < q.Effort || p.last.State == NotKnown {
			p.renew(q.Effort, deadline, l.questions.Load())
		}
		result <- p.last
	}()
	select {
	case e := <-result:
		return e
	case <-time.After(time.Until(deadline) + returnTime):
	case <-ctx.Done():
	}
	return late
}

// renew runs the proof. A regular check of Restore that is in doubt waits for its interval, because a bucket charges for each Full run. The
// caller has the turn.
func (p *prover) renew(effort Effort, deadline time.Time, question int64) {
	doubted := !p.doubtedAt.IsZero()
	if doubted && effort == Light && p.promise == Restore && time.Since(p.ranAt) < min(p.ranAt.Sub(p.doubtedAt), maxDoubtPause) {
		return
	}
	if doubted {
		effort = Full
	}
	p.question = question
	p.effort = effort
	p.last = p.run(effort, deadline)
	p.ranAt = time.Now()
	if p.last.State != Broken && (p.last.State != NotKnown || effort == Light) {
		p.doubtedAt = time.Time{}
	} else if !doubted {
		p.doubtedAt = p.ranAt
	}
}

// Latest returns the answer to the last question if that is recent, with the conditions that hold now.
func (l *List) Latest() Answer {
	var recent Answer
	if l != nil {
		l.mu.Lock()
		if time.Since(l.latest.at) < staleAfter {
			recent = l.latest.Answer
		}
		l.mu.Unlock()
	}
	return recent.Despite(l.All())
}

// PromiseMetric and PromiseHelp describe the gauge. Its labels are "name" and "state".
const (
	PromiseMetric = "keelson_promise"
	PromiseHelp   = "The state of each promise (a health check of 'keelson status'), as this server sees it. The 'name' label is serves, restart, failover or restore. The series for the promise's current 'state' is 1, and the others are 0."
)

var promiseDesc = prometheus.NewDesc(PromiseMetric, PromiseHelp, []string{"name", "state"}, nil)

func (l *List) collectPromises(out chan<- prometheus.Metric) {
	for promise, e := range l.Latest() {
		for _, state := range States {
			value := 0.0
			if state == cmp.Or(e.State, NotShown) {
				value = 1
			}
			out <- prometheus.MustNewConstMetric(promiseDesc, prometheus.GaugeValue, value, string(promise), string(state))
		}
	}
}
