package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/launch"
)

// shortTTL is the TTL, in seconds, of leases that are never renewed.
const shortTTL = 2

// TestClocks checks that jumps of the wall clock do not affect leases: renewed leases stay alive, and the others expire on time.
// The members' monotonic clocks do not jump. The test needs the binary that `make clock-server` builds.
func TestClocks(t *testing.T) {
	d := newDrill(t, 3)
	for _, m := range d.members {
		m.Binary = launch.Binary(t, *serverName+"-clock")
		m.clock = filepath.Join(m.Dir, "clock")
		m.Env = []string{"CLOCK_FILE=" + m.clock}
	}
	d.form(3)
	const hour, year = 3600, 365 * 24 * 3600
	// Each offset differs from the others, because setClock waits for a change, and an election may swap the roles.
	for _, s := range []struct {
		name  string
		which func() (int, error)
		by    int
	}{
		{"the leader's clock is an hour ahead", d.anyLeader, hour},
		{"a follower's clock is two hours ahead", d.follower, 2 * hour},
		{"the leader's clock is an hour behind", d.anyLeader, -hour},
		{"a follower's clock is years behind", d.follower, -30 * year},
		{"the leader's clock is years ahead", d.anyLeader, 10 * year},
	} {
		d.step(s.name, func() error {
			n, err := s.which()
			if err != nil {
				return err
			}
			before, err := d.grantShortLease(n)
			if err != nil {
				return err
			}
			if err := d.setClock(n, s.by); err != nil {
				return err
			}
			after, err := d.grantShortLease(n)
			if err != nil {
				return err
			}
			return errors.Join(d.awaitProgress(d.up()...), d.awaitExpiry(before, after))
		})
	}
	d.step("the leader hands over, and all clocks differ", func() error {
		for n := range d.members {
			// drill.setClock waits until the member logs the new time. A member logs it only when its clock offset changes.
			// Some members may still have the initial offset of 0, so the new offset must not be 0.
			if err := d.setClock(n, (2*n-1)*24*hour); err != nil {
				return err
			}
		}
		return d.handOver()
	})
	d.step("all are killed, and their clocks are set before they start", func() error {
		if err := d.each(d.up(), func(n int) error { return d.members[n].kill() }); err != nil {
			return err
		}
		for n, m := range d.members {
			if err := m.shiftClock((1 - n) * 24 * hour); err != nil {
				return err
			}
			if err := d.begin(n); err != nil {
				return err
			}
		}
		return nil
	})
	d.finish()
}

// shortLease is a lease that is never renewed.
type shortLease struct {
	id, ttl int64
	asked   time.Time // when the grant was sent
}

func (d *drill) grantShortLease(n int) (b shortLease, err error) {
	err = d.until("the grant of a short lease", func(ctx context.Context) error {
		asked := time.Now()
		r, err := pb.NewLeaseClient(d.conn(n)).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: shortTTL})
		b = shortLease{r.GetID(), r.GetTTL(), asked}
		return err
	})
	return b, err
}

// awaitExpiry waits until the leases have expired. It returns an error if a lease expires early.
func (d *drill) awaitExpiry(leases ...shortLease) error {
	for _, b := range leases {
		var ended time.Time
		err := d.until(fmt.Sprintf("the end of lease %x", b.id), func(ctx context.Context) error {
			r, err := pb.NewLeaseClient(d.conn(d.pick(d.up()))).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: b.id})
			if err != nil {
				return err
			}
			if r.TTL >= 0 {
				return fmt.Errorf("it has %d s", r.TTL)
			}
			ended = time.Now()
			return nil
		})
		if err != nil {
			return err
		}
		if left := b.asked.Add(time.Duration(b.ttl) * time.Second).Sub(ended); left > 0 {
			return fmt.Errorf("lease %x, %v left: %w", b.id, left, errEarly)
		}
	}
	return nil
}

// setClock sets the offset of a running member's wall clock, in seconds, and waits until the member logs the shifted time.
func (d *drill) setClock(n, by int) error {
	m := d.members[n]
	off := time.Duration(by) * time.Second
	set := time.Now().Truncate(time.Second)
	if err := m.shiftClock(by); err != nil {
		return err
	}
	return d.until(fmt.Sprintf("member %d to be off by %v", n, off), func(context.Context) error {
		log, err := os.ReadFile(m.Log)
		if err != nil {
			return err
		}
		for line := range strings.Lines(string(log)) {
			_, logged, _ := strings.Cut(line, "clock: it is now ")
			logged, _, _ = strings.Cut(logged, ",")
			at, err := time.Parse(time.RFC3339, logged)
			if err == nil && !at.Add(-off).Before(set) && !at.Add(-off).After(time.Now()) {
				return nil
			}
		}
		return errors.New("the log does not show the shifted time")
	})
}
