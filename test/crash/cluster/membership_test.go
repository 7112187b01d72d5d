package cluster

import (
	"context"
	"errors"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestLeaderLeaves checks that a cluster of four keeps serving if its leader is removed while a follower is down.
// Two of the three remaining members are running, which is a majority.
func TestLeaderLeaves(t *testing.T) {
	d := newDrill(t, 4)
	d.form(4)
	d.loadAndSettle()
	leader, err := d.anyLeader()
	if err != nil {
		t.Fatal(err)
	}
	down := d.pick(d.others(leader))
	d.admit(false, down)
	if err := d.members[down].kill(); err != nil {
		t.Fatal(err)
	}
	d.step("the leader is removed while another one is down", func() error { return d.leave(leader) })
	if err := errors.Join(d.begin(down), d.serve(down)); err != nil {
		t.Fatal(err)
	}
	d.admit(true, down)
	d.loadAndSettle()
	d.finish()
}

// step runs inject under load, and stops the test on an error.
func (d *drill) step(name string, inject func() error) {
	d.t.Helper()
	if err := d.during(inject); err != nil {
		d.t.Fatalf("-seed=%d: %s: %v", d.seed, name, err)
	}
	d.t.Log(name)
}

// id returns the member ID of a running member.
func (d *drill) id(n int) (id uint64, err error) {
	err = d.until(fmt.Sprintf("the id of member %d", n), func(ctx context.Context) error {
		s, err := d.status(ctx, n)
		id = s.GetHeader().GetMemberId()
		return err
	})
	return id, err
}

// join adds member n to the cluster as a learner, starts it and promotes it.
// Afterwards the member receives load. The membership requests go to d.members[by].
func (d *drill) join(n, by int) error {
	m := d.members[n]
	cluster := append(d.running(), m)
	var id uint64
	err := d.until("a member added", func(ctx context.Context) error {
		r, err := pb.NewClusterClient(d.conn(by)).MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{m.PeerURL}, IsLearner: true})
		if err == nil {
			id = r.Member.ID
			return nil
		}
		// The request may have succeeded despite the error.
		l, listErr := pb.NewClusterClient(d.conn(by)).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		for _, one := range l.GetMembers() {
			if first(one.PeerURLs) == m.PeerURL {
				id = one.ID
				return nil
			}
		}
		return errors.Join(err, listErr)
	})
	if err != nil {
		return err
	}
	m.configure("existing", cluster, m.extra...)
	if err := d.begin(n); err != nil {
		return err
	}
	err = d.until("a learner promoted", func(ctx context.Context) error {
		if _, err := pb.NewClusterClient(d.conn(by)).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id}); err != nil {
			return errors.Join(err, m.checkAlive())
		}
		return nil
	})
	// The member refuses clients until it has learned of its promotion.
	err = errors.Join(err, d.until("a member that knows that it votes", func(ctx context.Context) error {
		s, err := d.status(ctx, n)
		if err == nil && s.IsLearner {
			err = errors.New("it says that it is a learner")
		}
		return err
	}))
	if err := errors.Join(err, d.serve(n)); err != nil {
		return err
	}
	d.admit(true, n)
	return nil
}

func (d *drill) running() []*member {
	var all []*member
	for _, n := range d.up() {
		all = append(all, d.members[n])
	}
	return all
}

// leave removes the running member n from the cluster. When the others have made progress, it kills member n.
func (d *drill) leave(n int) error {
	id, err := d.id(n)
	if err != nil {
		return err
	}
	d.admit(false, n)
	err = errors.Join(d.remove(id, d.pick(d.others(n))), d.awaitProgressWithout(n), d.members[n].kill())
	return err
}

// remove asks d.members[by] to remove the member with the given ID.
func (d *drill) remove(id uint64, by int) error {
	return d.until("a member removed", func(ctx context.Context) error {
		l, err := pb.NewClusterClient(d.conn(by)).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		if err != nil {
			return err
		}
		for _, m := range l.Members {
			if m.ID == id {
				_, err := pb.NewClusterClient(d.conn(by)).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
				return errors.Join(err, errors.New("requested, but not yet confirmed"))
			}
		}
		return nil
	})
}
