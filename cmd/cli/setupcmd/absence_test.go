package setupcmd

import (
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

// A spare has no Raft connection, so only the exchange of records shows that it runs.
func TestOnlyALostMachineIsReplacedUnasked(t *testing.T) {
	slow.Test(t)
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t, "heartbeat-interval: 500\nelection-timeout: 2500") // fewer ticks make the minutes cheap
		a, spare := s.machine("a").found(), s.machine("b")
		spare.join(a)
		twin := s.machine("b").newcomer(a.invite())
		twin.OnlyLost = true
		time.Sleep(time.Minute)
		spare.stop()

		time.Sleep(pki.LostAfter - 30*time.Second)
		if o, err := twin.Check(t.Context()); err != nil || !o.Replaces || o.Lost {
			t.Fatalf("the check: got %+v, %v", o, err)
		}
		if _, err := twin.Enroll(t.Context()); err == nil || !strings.Contains(err.Error(), "--name") {
			t.Fatalf("the enrollment: got the error %v", err)
		}

		time.Sleep(time.Minute)
		o, err := twin.Enroll(t.Context())
		if assert.OK(t, err); !o.Replaces || !o.Lost {
			t.Errorf("got %+v", o)
		}
	})
}
