package certcmd

import (
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/service/pki"
	"github.com/keelson-io/keelson/test/bubble"
	kt "github.com/keelson-io/keelson/test/kinetest"
)

func TestOnlyALostMachineIsReplacedUnasked(t *testing.T) {
	for _, name := range []string{"c", "spare"} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				s := newSite(t, "heartbeat-interval: 500\nelection-timeout: 2500") // fewer heartbeats make the minutes cheap
				a, _, old := s.three()
				if name == "spare" {
					old = s.machine(name)
					old.join(a)
				}
				twin := s.machine(name).newcomer(a.invite())
				twin.OnlyLost = true
				for range 2 { // a return in between starts the count again
					old.stop()
					time.Sleep(pki.LostAfter - time.Minute)
					if o, err := twin.Check(t.Context()); err != nil || !o.Replaces || o.Lost {
						t.Fatalf("the check: got %+v, %v", o, err)
					}
					if _, err := twin.Enroll(t.Context()); err == nil || !strings.Contains(err.Error(), "--name") {
						t.Fatalf("the enrollment: got the error %v", err)
					}
					old.start()
					time.Sleep(15 * time.Second)
				}
				old.stop()
				time.Sleep(pki.LostAfter + time.Minute)
				o, err := twin.Enroll(t.Context())
				if kt.OK(t, err); !o.Replaces || !o.Lost {
					t.Errorf("got %+v", o)
				}
			})
		})
	}
}
