package lessor

import (
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Options.Polled replaces the pings. A gap between two polls is still an outage, even if the next poll succeeds.
func TestPolledReplacesPings(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		a := new(sharedLog).join(t, true)
		var down atomic.Bool
		var last time.Time
		a.opts.Polled = func() time.Time {
			if !down.Load() {
				last = time.Now()
			}
			return last
		}
		a.start().must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		a.intercept(func(request any) error {
			if request == nil {
				t.Error("the lessor has pinged the log")
			}
			return nil
		})
		time.Sleep(4*time.Second + pingEvery/2)
		down.Store(true)
		a.silent(30 * time.Second)
		time.Sleep(30 * time.Second)
		down.Store(false)
		a.lasts(5*time.Second, 8*time.Second)
	})
}
