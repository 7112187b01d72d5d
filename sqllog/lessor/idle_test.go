package lessor

import (
	"context"
	"errors"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestEachReasonAloneStopsTheCountdown(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		demoted := begin(mvcc.NewIndex())
		demoted.batch(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
		assert.Equal(t, demoted.lessor.Counting(), true)
		demoted.lessor.Demote()

		standby := begin(mvcc.NewIndex())
		assert.OK(t, standby.batch(&mvcc.Mirror{Leases: []mvcc.Lease{{ID: 1, TTL: 10}}, Next: &mvcc.Standby{Phase: mvcc.Following}})[0].Err)

		for _, s := range []*fakeStore{demoted, standby} {
			s.before = func(request any) error {
				t.Errorf("the lessor sends %T", request)
				return errors.New("refused")
			}
			assert.Equal(t, s.lessor.Counting(), false)
			assert.Equal(t, s.run(time.Minute), true)
		}
	})
}

// The caller must learn that the leases do not run on, or were not charged.
func TestRestAndWakeReportEachFailure(t *testing.T) {
	broken := errors.New("broken")
	for _, waking := range []bool{false, true} {
		for failing, failed := 1, true; failed; failing++ {
			simtime.Test(t, func(t *testing.T) {
				s, calls := granted(t), 0
				time.Sleep(3 * time.Second)
				s.kill()
				if waking {
					s.rest()
					time.Sleep(time.Minute)
					s = s.log.join(t, true)
				}
				call := func(any) error {
					if calls++; calls == failing {
						return broken
					}
					return nil
				}
				s.intercept(call)
				step := map[bool]func(context.Context, func() (time.Time, error)) error{false: s.Rest, true: s.Wake}[waking]
				err := step(t.Context(), func() (time.Time, error) {
					now, _ := databaseClock()
					return now, call(nil)
				})
				failed = calls >= failing
				assert.Equal(t, errors.Is(err, broken), failed)
				assert.Equal(t, s.Index().Rest() != nil, failed == waking)
			})
		}
	}
}
