// Package spans carries the timed steps of a traced request through contexts. It lets the engine and the drivers take part in a trace
// without OpenTelemetry.
//
// Only the context of a sampled request has a Recorder. For any other context, this package reads no clock and allocates nothing.
package spans

import (
	"context"
	"sync"
	"time"
)

// The names of the steps. docs/every-day/monitoring.md explains them.
const (
	Wait       = "wait"
	Evaluate   = "evaluate"
	Commit     = "commit"
	Sync       = "sync"
	Replicate  = "replicate"
	Publish    = "publish"
	CatchUp    = "catch_up"
	ReadIndex  = "read_index"
	ReadValues = "read_values"
	Forward    = "forward"
	Apply      = "apply"
)

// Step is a finished part of the work for a request.
type Step struct {
	Name       string
	Start, End time.Time
	// Requests is the number of requests that shared the step. It is 0 for a step outside a batch.
	Requests int
}

// Recorder receives steps. Record must not block, and must be safe for concurrent use.
type Recorder interface{ Record(Step) }

// Remote names a span for another server. The fields are the headers traceparent and tracestate of W3C Trace Context.
type Remote struct{ Parent, State string }

type key struct{}

// With returns a context whose steps go to r.
func With(ctx context.Context, r Recorder) context.Context { return context.WithValue(ctx, key{}, r) }

// Of returns the recorder of ctx, or nil.
func Of(ctx context.Context) Recorder {
	r, _ := ctx.Value(key{}).(Recorder)
	return r
}

// RemoteOf returns the name of the span that ctx records to. The name is empty if there is no such span.
func RemoteOf(ctx context.Context) Remote {
	if r, ok := Of(ctx).(interface{ Remote() Remote }); ok {
		return r.Remote()
	}
	return Remote{}
}

// Timer measures one step. The zero value does nothing.
type Timer struct {
	to    Recorder
	start time.Time
}

// Start starts a timer, if ctx has a recorder.
func Start(ctx context.Context) Timer { return StartFor(Of(ctx)) }

// StartFor starts a timer, unless r is nil.
func StartFor(r Recorder) Timer {
	if r == nil {
		return Timer{}
	}
	return Timer{r, time.Now()}
}

// Running reports whether the timer has a recorder.
func (t Timer) Running() bool { return t.to != nil }

// End records a step that ends now.
func (t Timer) End(name string) {
	if t.to != nil {
		t.to.Record(Step{Name: name, Start: t.start, End: time.Now()})
	}
}

// Batch is a Recorder for work that several requests share. It only keeps the steps. Each request copies them later, in its own goroutine.
type Batch struct {
	began    time.Time
	requests int

	mu    sync.Mutex
	steps []Step
}

// MaxSteps limits the steps of a batch, and those of a request. Later steps are dropped.
const MaxSteps = 128

// NewBatch returns a batch whose work begins now.
func NewBatch(requests int) *Batch { return &Batch{began: time.Now(), requests: requests} }

// Record implements Recorder.
func (b *Batch) Record(s Step) {
	b.mu.Lock()
	defer b.mu.Unlock()
	// A batch may read values once for each of its requests. Those steps must leave room for the commit.
	if n := len(b.steps); n < MaxSteps/2 || n < MaxSteps && s.Name != ReadValues {
		s.Requests = b.requests
		b.steps = append(b.steps, s)
	}
}

// EndIn records the time until b began as the step Wait, and then the steps of b. A nil b records nothing.
func (t Timer) EndIn(b *Batch) {
	if t.to == nil || b == nil {
		return
	}
	t.to.Record(Step{Name: Wait, Start: t.start, End: b.began})
	b.mu.Lock()
	steps := b.steps
	b.mu.Unlock()
	for _, s := range steps {
		t.to.Record(s)
	}
}
