package metrics

import (
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"
)

// promotions counts the learner promotions that this member handled as the leader.
type promotions struct {
	mu        sync.Mutex
	succeeded uint64
	failed    map[string]uint64 // by the reason
}

// maxReasons bounds the number of reason labels. Reasons beyond that limit are counted under otherReason.
const (
	maxReasons  = 16
	otherReason = "other"
)

func (p *promotions) handled(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err == nil {
		p.succeeded++
		return
	}
	reason := status.Convert(err).Message()
	if _, known := p.failed[reason]; !known && len(p.failed) >= maxReasons {
		reason = otherReason
	}
	p.failed[reason]++
}

func (p *promotions) addTo(f *set) {
	f.counter("etcd_server_learner_promote_successes", "The total number of successful learner promotions while this member is leader.", func() float64 {
		p.mu.Lock()
		defer p.mu.Unlock()
		return float64(p.succeeded)
	})
	f.add("etcd_server_learner_promote_failures", "The total number of failed learner promotions (likely learner not ready) while this member is leader.", []string{"Reason"}, func(e emitter) {
		p.mu.Lock()
		defer p.mu.Unlock()
		for reason, n := range p.failed {
			e.value(prometheus.CounterValue, float64(n), reason)
		}
	})
}

// Forwarded returns the observer for calls that other members forward to this one.
func (m *Metrics) Forwarded() Forwarded { return Forwarded{m} }

// Forwarded counts only the results of learner promotions. The call itself is counted by the member that forwarded it.
type Forwarded struct{ m *Metrics }

// Started does nothing.
func (Forwarded) Started(string, string, string) {}

// Handled is called when a forwarded call has ended.
func (f Forwarded) Handled(_, method string, err error, _ time.Duration) {
	f.m.countPromotion(method, err)
}

func (m *Metrics) countPromotion(method string, err error) {
	if method == pb.Cluster_MemberPromote_FullMethodName && m.isLeader() {
		m.promoted.handled(err)
	}
}
