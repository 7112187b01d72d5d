package cluster

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	listers "k8s.io/client-go/listers/core/v1"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

var hold = flag.Duration("hold", 0, "how long each fault of TestPair lasts at least")

// A pairFault hits one member, and returns its own end.
type pairFault func(*testing.T, *pairMember) (mend func())

func killMember(t *testing.T, m *pairMember) func() {
	m.Kill()
	return func() { assert.OK(t, m.Start(context.Background())) }
}

func stopMember(t *testing.T, m *pairMember) func() {
	assert.OK(t, m.Stop())
	return func() { assert.OK(t, m.Start(context.Background())) }
}

// splitPair lets the members lose only each other. Either may win.
func splitPair(_ *testing.T, m *pairMember) func() { return cutCables(m.peer, m.partner.peer) }

// cutOffMember leaves a member without its partner, its witness and its clients.
func cutOffMember(_ *testing.T, m *pairMember) func() {
	mendWitness := m.loseWitness()
	mendCables := cutCables(m.peer, m.partner.peer, m.clients)
	return func() {
		mendWitness()
		mendCables()
	}
}

// TestPair runs two kube-apiservers on two members with a witness. Each has both addresses. They must write, read and watch during
// each fault and after it, and lose no acknowledged object. Pauses and failed requests are only logged.
func TestPair(t *testing.T) {
	// A cut lasts 40 seconds, until the keepalive of kube-apiserver gives the connections up. So each place has only one.
	t.Run("directory", func(t *testing.T) { testPair(t, pair.useDirectory, "leader") })
	t.Run("bucket", func(t *testing.T) { testPair(t, pair.useBucket, "follower") })
}

func testPair(t *testing.T, useWitness func(pair, *testing.T, *harness), cutRole string) {
	t.Parallel()
	h := emptyHarness(t)
	p := newPair(t, h)
	useWitness(p, t, h)
	s := startSite(t, p)
	for _, d := range []drill{
		{name: "kill", role: "follower", fault: killMember},
		{name: "kill", role: "leader", fault: killMember},
		{name: "stop", role: "follower", fault: stopMember},
		{name: "stop", role: "leader", fault: stopMember},
		// The loser keeps its clients' connections. So it gets every second request, and fails it.
		{name: "split", role: "leader", fault: splitPair, eitherWins: true, degraded: true},
		{name: "cut", role: cutRole, fault: cutOffMember},
	} {
		if !t.Run(d.name+"-"+d.role, func(t *testing.T) { s.survive(t, d) }) {
			return
		}
	}
	assert.OK(t, firstErrors(s.load.wrong))
}

// A drill is a fault of the member that has a role.
type drill struct {
	name, role string
	fault      pairFault
	// eitherWins allows that member to be the one that goes on.
	eitherWins bool
	// degraded demands only that some requests succeed while the fault lasts.
	degraded bool
}

// site is a pair with its two kube-apiservers.
type site struct {
	pair    pair
	apis    []*harness
	watched []listers.ConfigMapNamespaceLister
	// load has the writes through both kube-apiservers.
	load *load
}

func startSite(t *testing.T, p pair) *site {
	s := &site{pair: p}
	for _, m := range p {
		assert.OK(t, m.Start(t.Context()))
		t.Cleanup(func() { m.Kill() })
	}
	p.awaitWhole(t)
	for range p {
		h := emptyHarness(t)
		h.storage = []server{p[0], p[1]}
		h.startAPI(t, Options{})
		t.Cleanup(h.cluster.processes[0].Kill) // an orderly stop takes seconds
		s.apis = append(s.apis, h)
		s.watched = append(s.watched, informer(t, h, metav1.NamespaceDefault))
	}
	s.load = newLoad(s.apis[0], metav1.NamespaceDefault)
	return s
}

// survive repeats a drill in which the partner has refused to go on alone. That is its duty if a busy machine has caused a failover
// just before the fault.
func (s *site) survive(t *testing.T, d drill) {
	const tries = 3
	for range tries {
		if s.try(t, d) {
			return
		}
		t.Log("the partner did not go on alone, and reported awaits_partner")
	}
	t.Fatalf("no failover in %d tries", tries)
}

func (s *site) try(t *testing.T, d drill) (wentOn bool) {
	probes := s.probes()
	defer runProbes(t, append(s.extraProbes(), probes...))()
	s.awaitProbes(t, probes, (*probe).steady)
	victim := s.pair.awaitWhole(t)
	if d.role != "leader" {
		victim = victim.partner
	}
	heirs := []*pairMember{victim.partner}
	if d.eitherWins {
		heirs = append(heirs, victim)
	}

	t.Logf("the fault hits %s", victim.Name)
	mend := d.fault(t, victim)
	wentOn = awaitHeir(t, heirs)
	time.Sleep(*hold)
	switch {
	case !wentOn:
	case d.degraded:
		s.awaitProbes(t, probes, (*probe).alive)
	default:
		s.awaitWorking(t, probes)
	}

	mend()
	s.pair.awaitWhole(t)
	s.awaitWorking(t, probes)
	return wentOn
}

// awaitHeir waits until one of the members takes a write. It returns false if all of them wait for their partner instead.
func awaitHeir(t *testing.T, members []*pairMember) (found bool) {
	t.Helper()
	const patience = 15 * time.Second // a member also waits while its witness is slow
	began := time.Now()
	awaitMembers(t, "a member that goes on alone", func(ctx context.Context) (err error) {
		allWait := time.Since(began) > patience
		for _, m := range members {
			if err = m.put(ctx); err == nil {
				found = true
				return nil
			}
			allWait = allWait && m.awaitsPartner(ctx)
		}
		if allWait {
			return nil
		}
		return err
	})
	return found
}

func (s *site) awaitProbes(t *testing.T, probes []*probe, works func(*probe) bool) {
	t.Helper()
	for _, p := range probes {
		p.mark()
	}
	for _, p := range probes {
		s.apis[0].await(t, p.name, func(context.Context) error {
			if !works(p) {
				return errors.New(p.String())
			}
			return nil
		})
	}
}

// awaitWorking waits until both kube-apiservers answer steadily, and show all acknowledged objects.
func (s *site) awaitWorking(t *testing.T, probes []*probe) {
	t.Helper()
	s.awaitProbes(t, probes, (*probe).steady)
	written := s.load.written()
	for i, h := range s.apis {
		h.await(t, "everything in the informer", func(context.Context) error { return compare(written, s.watched[i].Get) })
	}
	s.apis[0].await(t, "what was written", s.load.check)
}

// probes returns a writer and a reader for each kube-apiserver.
func (s *site) probes() (all []*probe) {
	for i, h := range s.apis {
		add := func(verb string, request func(context.Context) error) {
			all = append(all, &probe{name: fmt.Sprint(verb, " on ", i), every: 50 * time.Millisecond, request: request})
		}
		configMaps := h.kube.CoreV1().ConfigMaps(s.load.namespace)
		var last int64
		add("create", func(ctx context.Context) error {
			name := fmt.Sprintf("written-%06d", s.load.next.Add(1))
			object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name}, Data: map[string]string{"key": name}}
			created, err := configMaps.Create(ctx, object, metav1.CreateOptions{})
			if err == nil {
				last = s.load.record(created, last)
			}
			return err
		})
		add("get", func(ctx context.Context) error {
			_, err := h.kube.CoreV1().Namespaces().Get(ctx, metav1.NamespaceSystem, metav1.GetOptions{})
			return err
		})
	}
	return all
}

// extraProbes returns the probes that are only logged: a plain writer on each member, and each kube-apiserver's /readyz and watch.
func (s *site) extraProbes() (all []*probe) {
	for _, m := range s.pair {
		all = append(all, &probe{name: "gRPC on " + m.Name, every: 5 * time.Millisecond, request: m.put})
	}
	for i, h := range s.apis {
		all = append(all, &probe{name: fmt.Sprint("readyz on ", i), every: time.Second / 2, request: func(ctx context.Context) error {
			return h.kube.RESTClient().Get().AbsPath("/readyz").Do(ctx).Error()
		}})
		all = append(all, &probe{name: fmt.Sprint("watch on ", i), every: time.Second / 2, request: func(ctx context.Context) error {
			written := s.load.written()
			return await.Poll(ctx, "the informer", func(context.Context) error { return compare(written, s.watched[i].Get) })
		}})
	}
	return all
}
