package cluster

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/service/condition"
)

// This file keeps the condition rival_cluster. The signs of another history that need no --peers are here and in static.go. Those stop nobody:
// without a list of all servers, neither side knows whether it is the stray one.

// rivalEvidence is a way in which a member learns of another history.
type rivalEvidence int

const (
	bySurvey     rivalEvidence = iota
	byReport                   // a member says that this one was removed, and this cluster knows nothing of that
	byRemoved                  // a removed member runs with a leader of its own
	byDivergence               // a member has entries that this leader never had
	signs
)

// rivalry holds the condition for as long as any sign does. It is safe for concurrent use.
type rivalry struct {
	list *condition.List
	// callers has the IDs of the removed members that have called since the last look, and diverged those that Raft ignores.
	// A value of diverged is that member's revision, or 0 until it is known.
	callers, diverged sync.Map

	mu    sync.Mutex
	found [signs]*condition.Condition
}

// set records what a sign shows. nil means nothing.
func (r *rivalry) set(by rivalEvidence, c *condition.Condition) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.found[by] = c
	for _, c := range r.found {
		if c != nil {
			c.Name = condition.RivalCluster
			r.list.Set(*c)
			return
		}
	}
	r.list.Clear(condition.RivalCluster)
}

// rivalInterval is longer than the time between two calls of a running member.
const rivalInterval = 3 * time.Second

// watchRivals raises and ends the condition for the signs that need no --peers.
func (c *Cluster) watchRivals(ctx context.Context) error {
	select {
	case <-c.port.needed:
	case <-ctx.Done():
	}
	for wait.Sleep(ctx, rivalInterval) {
		c.learnOfDivergence(ctx)
		c.rivalry.set(byDivergence, c.divergence())
		c.kind.findRivals(ctx)
	}
	return nil
}

func (c *Cluster) divergence() *condition.Condition {
	for _, m := range c.store.Index().Members() {
		if _, ok := c.rivalry.diverged.Load(m.ID); ok {
			return &condition.Condition{
				Text: fmt.Sprintf("the member %s has writes that this cluster never had, and is ignored", memberLabel(m.ID, c.Members())),
				Remedy: fmt.Sprintf("To discard those writes, run keelson member remove %x. To keep them instead, "+
					`see "If empty members have founded the cluster again" in docs/emergencies/no-leader.md`, m.ID),
			}
		}
	}
	return nil
}

// refusesCaller is Cluster.removed for the guard of the peer port.
func (c *Cluster) refusesCaller(id uint64) bool {
	removed := c.removed(id)
	if removed {
		c.rivalry.callers.Store(id, true)
	}
	return removed
}
