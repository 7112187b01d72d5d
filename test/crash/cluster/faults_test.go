package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// fault is one kind of failure. All members must be running again when inject returns. The caller then repairs the network.
type fault struct {
	name   string
	inject func(d *drill) error
}

// TestFaults injects one fault after another into a cluster of three, in random order.
func TestFaults(t *testing.T) {
	d := newDrill(t, 3)
	d.form(3)
	for _, i := range rand.New(rand.NewPCG(d.seed, 1)).Perm(len(faults)) {
		d.step(faults[i].name, func() error { return faults[i].inject(d) })
	}
	d.finish()
}

// faults has one of each kind that the kernel takes part in. The simulator has the others, and mixes them.
var faults = []fault{
	{"kill -9 of the leader", func(d *drill) error { return d.killAndRestart(d.anyLeader) }},
	{"kill -9 of all at once", func(d *drill) error {
		up := d.up()
		err := d.each(up, func(n int) error { return d.members[n].kill() })
		for _, n := range up {
			err = errors.Join(err, d.begin(n))
		}
		return err
	}},
	{"the leader is paused", func(d *drill) error { return d.pauseAndResume(d.anyLeader) }},
	{"a follower is paused", func(d *drill) error { return d.pauseAndResume(d.follower) }},
	{"all are restarted, one after the other", func(d *drill) error {
		for _, n := range d.up() {
			if err := errors.Join(d.members[n].stop(), d.begin(n), d.serve(n)); err != nil {
				return err
			}
		}
		return nil
	}},
	{"the leader is cut off, its clients are not", func(d *drill) error { return d.partition(d.anyLeader) }},
}

func (d *drill) anyLeader() (int, error) { return d.leader(d.up()...) }

func (d *drill) follower() (int, error) {
	leader, err := d.anyLeader()
	return d.pick(d.others(leader)), err
}

// killAndRestart kills a member, and restarts it after the others have made progress.
func (d *drill) killAndRestart(which func() (int, error)) error {
	n, err := which()
	if err != nil {
		return err
	}
	if err := errors.Join(d.members[n].kill(), d.awaitProgressWithout()); err != nil {
		return err
	}
	return d.begin(n)
}

// pauseAndResume pauses a member until the others have made progress, and for up to 2.5 s longer.
func (d *drill) pauseAndResume(which func() (int, error)) error {
	n, err := which()
	if err != nil {
		return err
	}
	if err := d.members[n].Pause(); err != nil {
		return err
	}
	err = d.awaitProgressWithout(n)
	time.Sleep(time.Duration(d.rng.IntN(2500)) * time.Millisecond) // extends the pause
	return errors.Join(err, d.members[n].Resume())
}

// partition drops a member's peer traffic until the other members have made progress.
// Meanwhile extra clients keep sending requests to the partitioned member (see drill.probe).
func (d *drill) partition(which func() (int, error)) error {
	n, err := which()
	if err != nil {
		return err
	}
	over := d.probe(n)
	for _, other := range d.others(n) {
		err = errors.Join(err, d.cut(other, n), d.cut(n, other))
	}
	if err == nil {
		err = d.awaitProgressWithout(n)
	}
	return errors.Join(err, over(), d.net.Heal())
}

// cut drops the packets from one member to another.
func (d *drill) cut(from, to int) error {
	return d.members[from].Host.Reach(d.members[to].Host, false)
}

// handOver makes another member the leader.
func (d *drill) handOver() error {
	members := d.up()
	leader, err := d.leader(members...)
	if err != nil {
		return err
	}
	to := d.pick(without(members, leader))
	return d.until(fmt.Sprintf("member %d as the leader", to), func(ctx context.Context) error {
		s, err := d.status(ctx, to)
		if err != nil {
			return err
		}
		if s.Leader == s.Header.MemberId {
			return nil
		}
		if leader, err = d.leader(members...); err != nil {
			return err
		}
		_, err = pb.NewMaintenanceClient(d.conn(leader)).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: s.Header.MemberId})
		return errors.Join(err, errors.New("requested, but not yet confirmed"))
	})
}
