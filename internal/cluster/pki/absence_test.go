package pki

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// linkLog is a log whose leader and connections a test switches.
type linkLog struct {
	Log
	led, connected atomic.Bool
}

func (l *linkLog) HasLeader() bool     { return l.led.Load() }
func (l *linkLog) Reaches(string) bool { return l.connected.Load() }

type deadNetwork struct{ machine.Network }

func (deadNetwork) Dial(context.Context, *net.Dialer, string, string) (net.Conn, error) {
	return nil, errors.New("no route")
}

func TestAbsenceCountsOnlyWithALeaderAndWithoutAConnection(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		r := &trust.Record{Machines: map[string]trust.Machine{}}
		var ids []*identity
		for _, name := range []string{"a", "b"} {
			id, err := newIdentity(machine.Machine{Network: deadNetwork{}})
			if err != nil {
				t.Fatal(err)
			}
			ids, r.Machines[id.keyID] = append(ids, id), id.entry(Self{Name: name})
		}
		k, links := &Keeper{identity: ids[0]}, new(linkLog)
		k.o.Self.PeerURL = "https://a:2380"
		k.known.Store(r)
		k.log.Store(new(Log(links)))
		go k.keepExchanging(t.Context())
		for _, step := range []struct {
			led, connected bool
			lasts          time.Duration
			lost           bool
		}{
			{led: true, connected: true, lasts: LostAfter + time.Minute},
			{lasts: LostAfter + time.Minute},
			{led: true, lasts: LostAfter - time.Minute},
			{led: true, lasts: 2 * time.Minute, lost: true},
			{led: true, connected: true, lasts: 2 * exchangeInterval},
		} {
			links.led.Store(step.led)
			links.connected.Store(step.connected)
			if time.Sleep(step.lasts); k.absences.lost(ids[1].keyID) != step.lost {
				t.Errorf("the opposite holds after %+v", step)
			}
		}
	})
}
