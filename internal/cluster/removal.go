package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
)

// removedBy is called when another member reports that this server was removed. The effect depends on the sender:
//   - A report from the leader stops this server.
//   - Reports from other members stop this server if it has had no leader for a while. A report from the leader may never arrive,
//     because the leader disconnects removed members.
//   - While a leader is connected, reports from other members are ignored. Such reports come from a second cluster,
//     which was created with --force-new-cluster.
//
// Before it stops, the server waits for leaveTime, so that it can receive the Raft entry that removes it. That entry prevents a restart.
//
// These rules do not apply to an initial member without Raft entries: it stops at once on any report. Such a member has lost its data,
// and must not bootstrap the cluster again together with other members that have no data.
func (c *Cluster) removedBy(id uint64) {
	leader, _, leading, _ := c.log.Leader()
	led := leading || leader != 0 && !c.ActiveSince(leader).IsZero()
	empty := c.log.AwaitsFirstEntry()
	delay := leaveTime
	if empty {
		delay = 0
	}
	c.reports.mu.Lock()
	fromLeader := !leading && leader == id
	shouldAct := empty || fromLeader
	if !shouldAct {
		shouldAct = c.reports.noteReport(led, time.Now(), c.leaderTimeout())
	}
	c.reports.heard[id] = true
	doubted := false
	if !shouldAct && led {
		doubted = c.reports.beginCheck(id)
	}
	c.reports.mu.Unlock()
	switch {
	case shouldAct:
		c.reports.believed.Do(func() { c.kind.believeRemoval(id, delay) })
	case doubted:
		go c.checkRemovalReport(id)
	}
}

// checkRemovalReport logs an error if the given member belongs to a second cluster. In an ordinary removal, a follower's report may
// merely arrive before the leader's. A linearizable read tells the cases apart: it sees every removal that this cluster has committed.
func (c *Cluster) checkRemovalReport(id uint64) {
	ctx, cancel := context.WithTimeout(context.Background(), c.flags.RequestTimeout())
	defer cancel()
	outcome := checked
	disproved := false
	if ix, err := c.store.Linearizable(ctx); err != nil {
		outcome = unchecked // the next report starts another check
	} else if disproved = !ix.Removed(c.Self().Member); disproved {
		c.logger.Error("a member says that this one was removed, but the leader does not: there are two clusters (split brain). "+
			"Keep the one that has your data. To see which one that is, read keys from a member of each (etcdctl get --consistency=s) before you delete anything", "says-member", fmt.Sprintf("%x", id))
	}
	c.reports.mu.Lock()
	defer c.reports.mu.Unlock()
	c.reports.checks[id] = outcome
	if disproved {
		c.reports.disproved = id
	}
}

// reportCheck says how far checkRemovalReport has come with a sender's reports.
type reportCheck int

const (
	unchecked reportCheck = iota
	checking
	checked
)

// removalReports tracks reports from followers that this server was removed.
type removalReports struct {
	believed sync.Once // makes removedBy schedule the stop only once

	mu    sync.Mutex
	since time.Time       // time of the first report since the leader was lost; zero while there is a leader
	last  time.Time       // time of the latest report; a long gap between reports restarts the wait
	heard map[uint64]bool // the senders

	checks    map[uint64]reportCheck // by sender
	disproved uint64                 // a sender that belongs to a second cluster, or 0
}

// beginCheck reports whether the caller should run checkRemovalReport for the sender.
func (h *removalReports) beginCheck(id uint64) bool {
	if h.checks[id] != unchecked {
		return false
	}
	if h.checks == nil {
		h.checks = map[uint64]reportCheck{}
	}
	h.checks[id] = checking
	return true
}

// noteReport records a report of this server's removal, and returns true if the server should act on it.
// That is the case once reports have kept arriving for the whole timeout, and there was no leader during that time.
func (h *removalReports) noteReport(led bool, now time.Time, timeout time.Duration) bool {
	switch {
	case led:
		h.since = time.Time{}
	case h.since.IsZero(), now.Sub(h.last) > timeout:
		h.since = now
	}
	h.last = now
	return !led && now.Sub(h.since) >= timeout
}

// withRemovalAdvice adds advice for the operator to raft.ErrRemoved.
func withRemovalAdvice(err error) error {
	if errors.Is(err, raft.ErrRemoved) {
		return fmt.Errorf("%w: its data directory cannot be used again. To add this server again, add a member (etcdctl member add) and start it with an empty data directory", err)
	}
	return err
}

var errRemoved = errors.New("this member was removed from the cluster: its data directory cannot be used again")
