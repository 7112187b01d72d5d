package setupcmd

import (
	"context"
	"fmt"
	"net"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	platform "github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/status/survey"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// TestPicture gathers the picture from real servers. The scripts of package picture have more situations.
func TestPicture(t *testing.T) {
	slow.Test(t)
	bubble.Each(t, map[string]func(*testing.T){
		"a spare is listed and well": spareIsWell,
		"one of three is down":       oneIsDown,
		"a closed peer port":         closedPeerPort,
		"a clock is far behind":      clockIsBehind,
	})
}

// firewall drops the connections to some addresses.
type firewall struct {
	platform.Network
	closed sync.Map
}

func (f *firewall) Dial(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
	if _, closed := f.closed.Load(address); closed {
		<-ctx.Done()
		return nil, &net.OpError{Op: "dial", Net: network, Err: os.ErrDeadlineExceeded}
	}
	return f.Network.Dial(ctx, d, network, address)
}

func (m *certServer) picture() *picture.Picture {
	return survey.OfMachines(m.t.Context(), nodetest.Must[*pki.Dir](m.t)(pki.Open(m.path("pki"), m.system)))
}

// awaitVerdict waits until the picture is well, or has a finding of that name.
func (m *certServer) awaitVerdict(name condition.Name) (v picture.Verdict, found condition.Condition) {
	m.t.Helper()
	await.Success(m.t, "the verdict on "+m.Name, func(context.Context) error {
		v = m.picture().Judge()
		if i := slices.IndexFunc(v.Findings, func(e condition.Condition) bool { return e.Name == name }); i >= 0 {
			found = v.Findings[i]
		} else if name != "" || !v.Well {
			time.Sleep(time.Second)
			return fmt.Errorf("it is %+v", v)
		}
		return nil
	})
	return v, found
}

func spareIsWell(t *testing.T) {
	s := newSite(t, "")
	a, b := s.machine("a").found(), s.machine("b")
	b.join(a)
	for _, m := range []*certServer{a, b} {
		m.awaitVerdict("")
		assert.Equal(t, m.picture().Named("b").Role, picture.Spare)
	}
	b.stop()
	v, away := a.awaitVerdict(condition.MemberAway)
	contains(t, away.Text, "a cannot reach b at "+b.ForMachines())
	assert.Equal(t, v.Promises.Well(), true)
	operator.Follow(t, away.Name, away.Plan[0], starts(t, b))
	a.awaitVerdict("")
}

// starts returns hands that can start one server.
func starts(t *testing.T, m *certServer) operator.Hands {
	return operator.Hands{remedy.ActionStart: func(_ remedy.Step, machine string) {
		assert.Equal(t, machine, m.Name)
		m.start()
	}}
}

func oneIsDown(t *testing.T) {
	a, b, c := newSite(t, "").three()
	a.awaitVerdict("")
	c.stop()
	time.Sleep(time.Minute)
	v, away := b.awaitVerdict(condition.MemberAway)
	contains(t, away.Text, "a and b cannot reach c", "has been missing since")
	assert.Equal(t, v.Promises[condition.Serves].State, condition.Kept)
	assert.Equal(t, v.Promises[condition.Serves].Text, "with 2 of 3 servers")
	contains(t, a.must(MemberEvict, "b", "--dry-run"), "c is down", "writes would stop")
	operator.Follow(t, away.Name, away.Plan[0], starts(t, c))
	b.awaitVerdict("")
}

func closedPeerPort(t *testing.T) {
	s := newSite(t, "")
	wall := &firewall{Network: s.system.Net()}
	s.system.Network = wall
	a, b, c := s.three()
	b.stop()
	wall.closed.Store(b.ForMachines(), nil)
	b.start()
	v, closed := a.awaitVerdict(condition.URLUnusable)
	contains(t, closed.Text, "a and c cannot reach b at "+b.ForMachines())
	for _, e := range v.Findings {
		if slices.ContainsFunc(e.Plan.Steps(), func(s remedy.Step) bool { return s.Action == remedy.ActionStart }) {
			t.Errorf("b runs, and the plan of %s is: %v", e.Name, e.Plan)
		}
	}
	operator.Follow(t, closed.Name, closed.Plan[0], operator.Hands{remedy.ActionOpen: func(s remedy.Step, _ string) { wall.closed.Delete(s.Target) }})
	c.awaitVerdict("")
}

func clockIsBehind(t *testing.T) {
	const years = 365 * 24 * time.Hour
	s, late := newSite(t, ""), newSite(t, "")
	late.made = 5
	s.ahead.Store(int64(2 * years))
	a, b, c := s.machine("a").found(), s.machine("b"), late.machine("c")
	b.join(a)
	c.join(a)
	c.awaitVoters("a b c")
	_, expired := c.awaitVerdict(condition.CertificateExpiring)
	contains(t, expired.Text, "the clock of c is", "days behind")
	operator.Follow(t, expired.Name, expired.Plan[0], operator.Hands{remedy.ActionSetClock: func(_ remedy.Step, machine string) {
		assert.Equal(t, machine, "c")
		late.ahead.Store(s.ahead.Load())
	}})
	a.awaitVerdict("")
}
