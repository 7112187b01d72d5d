package raft

import (
	"errors"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// restored bootstraps n founding members as if from a backup: each database starts with the same batch.
func (c *cluster) restored(n int) (end drivers.End) {
	c.t.Helper()
	var voters []uint64
	for id := range n {
		voters = append(voters, uint64(id+1))
	}
	b := newBatch(3, 10)
	end = drivers.End{Position: 3, Batch: b.ID}
	for _, id := range voters {
		file, err := sqlite.Open(c.t.Context(), c.options(id).Database)
		if err != nil {
			c.t.Fatal(err)
		}
		err = errors.Join(file.Append(c.t.Context(), drivers.End{}, b), file.Close(), Bootstrap(c.options(id), Identity{Cluster: 7, Member: id}, voters, end))
		if err != nil {
			c.t.Fatal(err)
		}
	}
	return end
}

// awaitsFirst returns the result of AwaitsFirstEntry at the moment when Start creates the network.
func (c *cluster) awaitsFirst(id uint64) (awaitsFirst bool) {
	c.t.Helper()
	l, err := Open(c.t.Context(), c.options(id))
	if err != nil {
		c.t.Fatal(err)
	}
	defer l.Close()
	err = l.Start(func(Identity) (Network, error) {
		awaitsFirst = l.AwaitsFirstEntry()
		return nil, errSeen
	})
	if !errors.Is(err, errSeen) {
		c.t.Fatal(err)
	}
	return awaitsFirst
}

// AwaitsFirstEntry is true for a founding member until the member persists an entry. Restarts and votes do not change that. The
// result is always false for joining members and single servers.
func TestAwaitsFirstEntry(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.restored(3)
		for range 2 {
			if !c.awaitsFirst(1) {
				t.Fatal("before the first start: AwaitsFirstEntry = false, want true")
			}
		}
		// The member starts an election while the others are down.
		o := c.options(1)
		o.PreVote = false
		l, err := Open(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		net, stop := c.network(l)
		if err := l.Start(net); err != nil {
			t.Fatal(err)
		}
		for term := uint64(0); term < 2; {
			_, now, _, changed := l.Leader()
			if term = now; term < 2 {
				<-changed
			}
		}
		if !l.AwaitsFirstEntry() {
			t.Error("running without the others: AwaitsFirstEntry = false, want true")
		}
		stop()
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		if !c.awaitsFirst(1) {
			t.Error("after voting: AwaitsFirstEntry = false, want true")
		}
		for id := range uint64(3) {
			c.open(id + 1)
		}
		c.put(10)
		for id := range uint64(3) {
			if l := c.log(id + 1); l.Applied() > 1 && l.AwaitsFirstEntry() {
				t.Errorf("member %d has an entry: AwaitsFirstEntry = true, want false", id+1)
			}
		}
		_, leader := c.leader(0)
		if leader.AwaitsFirstEntry() {
			t.Error("leader: AwaitsFirstEntry = true, want false")
		}
		who, _ := c.leader(0)
		c.close(who)
		if c.awaitsFirst(who) {
			t.Error("restarted leader: AwaitsFirstEntry = true, want false")
		}
		if err := Join(c.options(4), Identity{Cluster: 7, Member: 4}); err != nil {
			t.Fatal(err)
		}
		if c.awaitsFirst(4) {
			t.Error("joining member: AwaitsFirstEntry = true, want false")
		}
		alone := newCluster(t)
		alone.found(1)
		if alone.log(1).AwaitsFirstEntry() {
			t.Error("single server: AwaitsFirstEntry = true, want false")
		}
	})
}

// Identity.Origin does not change when old Raft entries are removed, a database copy is installed, or ForceNew is called.
func TestOrigin(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		end := c.restored(3)
		want := origin(end)
		if want == 0 || want == origin(drivers.End{Position: 3, Batch: newBatch(3, 10).ID}) || origin(drivers.End{}) != 0 || origin(drivers.End{Position: 1}) == 0 {
			t.Fatalf("origin = %x; origins must differ between logs, and be 0 only for an empty log", want)
		}
		is := func(what string, l *Log) {
			t.Helper()
			if id, _ := l.Identity(); id.Origin != want {
				t.Errorf("%s: the origin is %x, and was %x", what, id.Origin, want)
			}
		}
		for id := range uint64(3) {
			is("founded", c.open(id+1))
		}
		away, _ := c.leader(0)
		c.close(away)
		for range 120 { // enough entries to cut the Raft log twice
			end = c.putWithout(away, 10)
		}
		is("after an absence", c.open(away))
		other := away%3 + 1
		c.same(away, other, end)
		is("with a copy", c.log(away))
		c.close(other)
		is("opened again", c.open(other))
		for id := range uint64(3) {
			c.close(id + 1)
		}
		l, err := Open(t.Context(), c.options(away))
		if err != nil {
			t.Fatal(err)
		}
		err = l.ForceNew(t.Context(), func(Identity) error { return nil })
		if err := errors.Join(err, l.EndForcing(), l.Close()); err != nil {
			t.Fatal(err)
		}
		if c.awaitsFirst(away) {
			t.Error("after ForceNew: AwaitsFirstEntry = true, want false")
		}
		is("forced", c.open(away))
	})
}
