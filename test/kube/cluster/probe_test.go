package cluster

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// requestTimeout is the time that Kubernetes' leader election gives a request.
const requestTimeout = 5 * time.Second

// probe repeats one request, and counts the outcomes.
type probe struct {
	name    string
	every   time.Duration
	request func(context.Context) error
	// timeout limits each request. The default is requestTimeout.
	timeout time.Duration

	mu           sync.Mutex
	sent, failed int
	successes    int           // since mark
	streak       int           // those of them since the last failure
	slowest      time.Duration // the longest request that has ended since mark
	pause        time.Duration // the longest time without a success
	failedUntil  time.Duration // from the start of run to the last failure
	last         error
}

// runProbes starts probes. The result stops them, and logs their figures.
func runProbes(t *testing.T, probes []*probe) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for _, p := range probes {
		running.Go(func() { p.run(ctx) })
	}
	return func() {
		cancel()
		running.Wait()
		for _, p := range probes {
			t.Log(p)
		}
	}
}

// run finishes its last request when ctx ends.
func (p *probe) run(ctx context.Context) {
	began := time.Now()
	succeeded := began
	for wait.Sleep(ctx, p.every) {
		tryCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cmp.Or(p.timeout, requestTimeout))
		sent := time.Now()
		err := p.request(tryCtx)
		cancel()
		p.mu.Lock()
		p.sent++
		p.slowest = max(p.slowest, time.Since(sent))
		p.pause = max(p.pause, time.Since(succeeded))
		if err == nil {
			p.successes++
			p.streak++
			succeeded = time.Now()
		} else {
			p.failed++
			p.streak = 0
			p.failedUntil = time.Since(began)
			p.last = err
		}
		p.mu.Unlock()
	}
}

// mark makes alive, steady and longestWait ignore the answers so far.
func (p *probe) mark() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.successes, p.streak, p.slowest = 0, 0, 0
}

// alive reports whether a request has succeeded that began after mark. The first success may have begun before.
func (p *probe) alive() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.successes > 1
}

// steady reports whether the latest requests have all succeeded. One would not do: kube-apiserver uses its addresses in turn.
func (p *probe) steady() bool {
	const enough = 6
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.streak >= enough
}

// ended returns the number of requests that have ended.
func (p *probe) ended() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.sent
}

func (p *probe) longestWait() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.slowest
}

// err returns an error if any request has failed.
func (p *probe) err() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.last != nil {
		return fmt.Errorf("%s: %d of %d requests failed, the last with: %w", p.name, p.failed, p.sent, p.last)
	}
	return nil
}

func (p *probe) String() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	text := fmt.Sprintf("%-12s longest pause %5.2f s, %d of %d failed", p.name, p.pause.Seconds(), p.failed, p.sent)
	if p.last != nil {
		text += fmt.Sprintf(", the last after %.1f s: %.140v", p.failedUntil.Seconds(), p.last)
	}
	return text
}
