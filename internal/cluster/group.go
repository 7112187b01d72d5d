package cluster

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file connects a cluster to its store. The methods are documented on the interface.
var _ store.Replicated = (*Cluster)(nil)

// Identify implements store.Lifecycle. It also calls assumeLeadership if this is a single server that is already the leader.
// A single server that cannot write to its disk does not become the leader, and serves only reads.
func (c *Cluster) Identify(ctx context.Context) (_ *mvcc.Member, err error) {
	if _, term, leading, _ := c.log.Leader(); leading && c.log.Alone() {
		waiting := c.conditions.NewPart()
		defer waiting.Report()
		err = c.assumeLeadership(ctx, term)
		for errors.Is(err, sqllog.ErrTimeout) { // the disk stalls, or the process was paused
			if !wait.Sleep(ctx, time.Second) {
				return nil, ctx.Err()
			}
			waiting.Report(store.StalledStart())
			err = c.assumeLeadership(ctx, term)
		}
	}
	id := c.Self()
	return &mvcc.Member{ClusterID: id.Cluster, Member: &pb.Member{ID: id.Member}}, err
}

func (c *Cluster) Launch(ctx context.Context, api etcdv3.Options, spawn func(func(context.Context) error)) (started bool) {
	for _, task := range []store.Task{c.run, c.pollMembers, c.detectNoLeader, c.abandonOldLeaders, c.compareMembers, c.watchRivals, c.checkStrangers} {
		spawn(task)
	}
	// The old members of a forced cluster must not be served as if they were still in it.
	if c.awaitForceDone(ctx); ctx.Err() != nil {
		return c.forceDone()
	}
	spawn(func(ctx context.Context) error { return c.serve(ctx, api) })
	if c.manager != nil {
		c.manager.launch(spawn)
	}
	if c.pair != nil {
		c.pair.launch(spawn)
	}
	if !c.witnessed && len(c.absent(c.store.Index())) > 0 {
		context.AfterFunc(ctx, c.conditions.Watch(ctx, c.checkOneDisk))
	}
	if !c.witnessed && c.hadPact {
		context.AfterFunc(ctx, c.conditions.Watch(ctx, c.checkLostWitness))
	}
	return true
}

func (c *Cluster) Announce(ctx context.Context, ready func()) error {
	if err := c.publish(ctx); err != nil || ctx.Err() != nil {
		return err
	}
	if c.manager != nil && !c.manager.awaitReady(ctx) || c.pair != nil && !c.pair.awaitCounted(ctx) {
		return nil
	}
	ready()
	return nil
}

// AwaitStop waits until the server is asked to stop. It then transfers the leadership while the server still accepts client requests.
// So requests that arrive during the shutdown reach the next leader.
func (c *Cluster) AwaitStop(ctx context.Context, stop <-chan struct{}) error {
	select {
	case <-stop:
		if c.pair != nil {
			c.pair.handOver(ctx)
		}
		ctx, cancel := context.WithTimeout(ctx, store.StopTime)
		defer cancel()
		c.resign(ctx)
	case <-c.log.Failed(): // also before Launch, while the start repeats a write
	case <-c.gone:
	case <-ctx.Done():
	}
	if wait.Closed(c.log.Failed()) {
		c.end(c.log.Failure())
	}
	if err := c.ended(); !errors.Is(err, errRemoved) { // the removal of this member is no failure, as in etcd
		return err
	}
	return nil
}

// Close closes the log, and all connections to other members. It leaves the data directory as the reason for the stop requires.
func (c *Cluster) Close() error {
	defer c.disconnect()
	err := errors.Join(c.port.close(), c.log.Close())
	switch t, ok := errors.AsType[*start.Transition](c.ended()); {
	case ok && t.To == start.Former:
		return errors.Join(err, c.flags.NoteRemoval())
	case ok && t.To == start.Empty && c.log.Applied() == 0: // an entry that has arrived since keeps the store
		return errors.Join(err, c.flags.Discard())
	}
	return err
}

// LeaderID returns the member that Status names as the leader, or 0.
func (c *Cluster) LeaderID() uint64 {
	leader, leading, _ := c.leader()
	if leading {
		return c.Self().Member
	}
	return leader
}

// InCharge is false until a founding or a forced start is complete. Both may be given up, and must then leave no backup.
func (c *Cluster) InCharge() bool {
	_, leading, _ := c.leader()
	return leading && c.Serves() && c.forceDone()
}

func (c *Cluster) Observe(u sqllog.Update) {
	if u.Index != nil {
		c.RaiseTerm(lowestTermOf(u.Index))
	}
	if u.Members {
		c.membersChanged(u.Index)
	}
	if u.Alarms {
		c.alarmsChanged(u.Index)
	}
}

// membersChanged updates the peer connections and wakes the loop in Cluster.run.
func (c *Cluster) membersChanged(ix *mvcc.Index) {
	c.connect(ix)
	wait.Nudge(c.changed)
}

func (c *Cluster) Size(ctx context.Context) (membership.Size, error) { return c.Resize(ctx, 0) }

// Resize implements membership.Sizer. The size 0 changes nothing.
func (c *Cluster) Resize(ctx context.Context, members int) (membership.Size, error) {
	if _, leading := c.Leadership(); !leading {
		return membership.Size{}, drivers.ErrNotLeader
	}
	if c.manager == nil {
		return membership.Size{}, membership.ErrUnmanaged
	}
	return c.manager.resize(ctx, members)
}

// ListedPeers returns the servers of --peers, or of the list of machines. They include the spares.
func (c *Cluster) ListedPeers() selfmanage.Peers { return c.flags.Peers() }

func (c *Cluster) WantedMembers() int {
	if c.manager == nil {
		return 0
	}
	return c.manager.wantedMembers()
}

// RefusesAdd returns an error with --peers, because the leader would remove the new member again.
func (c *Cluster) RefusesAdd() error {
	switch {
	case c.manager == nil:
		return nil
	case c.flags.MachineList != nil:
		return errSizeByMachines
	}
	return errManaged
}

func (c *Cluster) Leadership() (term uint64, leading bool) {
	_, term, leading, _ = c.log.Leader()
	return term, leading
}

func (c *Cluster) Counts() metrics.Consensus {
	n, _ := c.log.Counts()
	return metrics.Consensus{
		Committed: n.Committed, Applied: n.Applied, LeaderChanges: n.LeaderChanges,
		LateHeartbeats: n.LateHeartbeats, SlowReads: n.SlowReads, Installing: n.Installing,
	}
}

func (c *Cluster) HasLeader() bool             { return c.LeaderID() != 0 }
func (c *Cluster) Halted() <-chan struct{}     { return c.log.Halted() }
func (c *Cluster) DiskFailure() error          { return c.log.Failure() }
func (c *Cluster) ReadFailure() error          { return c.log.ReadFailure() }
func (c *Cluster) Corrupted() <-chan struct{}  { return *c.corrupted.Load() }
func (c *Cluster) Serves() bool                { return c.role() == voter }
func (c *Cluster) LacksData() bool             { return c.role() == unlisted }
func (c *Cluster) LeaderLost() <-chan struct{} { return *c.noLeader.Load() }
