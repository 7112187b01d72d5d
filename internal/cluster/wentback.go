package cluster

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file is for a store that has lost writes which clients have seen (see internal/lineage/README.md). Clients remember revisions and
// Raft terms, and their caches go wrong if one is used twice or falls. So a member keeps its term from falling, and tells store.Guard
// of the lost histories that only a member can see.

// lowestTermOf returns the lowest term that clients may be shown. That is the revision of the last raise, which is above any term of the
// lost history. A standby only notes a raise, because it must keep the revisions of its source.
func lowestTermOf(ix *mvcc.Index) uint64 { return uint64(max(ix.Raised(), ix.Standby().Raised)) }

// Term implements store.Consensus. Raft's own term reaches the lowest one a moment later, or with --sync=relaxed at the next start.
func (c *Cluster) Term() uint64 {
	term, _ := c.Leadership()
	return max(term, c.lowestTerm.Load())
}

// RaiseTerm implements store.Consensus.
func (c *Cluster) RaiseTerm(term uint64) {
	for old := c.lowestTerm.Load(); old < term; old = c.lowestTerm.Load() {
		if c.lowestTerm.CompareAndSwap(old, term) {
			wait.Nudge(c.changed)
		}
	}
}

// leaveLowTerm is called on the leader. It reports whether an election has begun.
func (c *Cluster) leaveLowTerm(ctx context.Context, term uint64) bool {
	lowest := c.lowestTerm.Load()
	if term >= lowest || c.flags.Relaxed() || !c.forceDone() {
		return false
	}
	c.logger.Info("raising the Raft term above all that clients may have seen", "from", term, "above", lowest)
	return c.log.RaiseTerm(ctx, lowest) == nil
}

// learnOfCutLog is called at a start, and when Raft has found committed entries missing.
func (c *Cluster) learnOfCutLog() {
	if revision, lost := datadir.LostAfter(c.flags.DataDir, c.store.Index().Rev); lost {
		c.guard.Learn(store.EvidenceOf(store.History{Name: "the end of its Raft log", Revision: revision, Lost: true}))
	}
}

// learnOfRestore finishes a restore of several members, each of which has left out the floor. The first raise ends that for all.
func (c *Cluster) learnOfRestore() {
	if revision := datadir.UnraisedAt(c.flags.DataDir); revision > 0 && lineage.RevisionFloor(c.flags.Machine.Now()) > 0 {
		c.guard.Learn(store.EvidenceOf(store.History{Name: "any writes that followed its backup", Revision: revision, Lost: true, Unknown: true}))
	}
}

// learnOfDivergence finds out how far each member has got that has committed entries which this leader never had.
func (c *Cluster) learnOfDivergence(ctx context.Context) {
	for _, m := range c.store.Index().Members() {
		noted, diverged := c.rivalry.diverged.Load(m.ID)
		if !diverged {
			continue
		}
		revision := noted.(int64)
		if revision == 0 {
			conn, err := c.connections().Conn(m.ID)
			if err != nil {
				continue
			}
			theirs, err := hashOf(ctx, conn, 0) // members may make this call without a login
			if err != nil {
				continue // watchRivals asks again
			}
			revision = theirs.GetHeader().GetRevision()
			c.rivalry.diverged.Store(m.ID, revision)
		}
		c.learn(store.History{Name: fmt.Sprintf("the writes of the member %x", m.ID), Revision: revision, Lost: true})
	}
}

// learnOfPeer is called with the state of a server that has given way to this history, and serves its own no more.
func (r *replica) learnOfPeer(s *peerspb.State) {
	r.learn(store.History{Name: "the former data of " + s.Name, Revision: s.Revision, Lineage: lineage.Decode(s.Lineage)})
}

// learn passes a history on if this member leads. The callers repeat it, and most histories are known by then.
func (r *replica) learn(h store.History) {
	if _, _, leading, _ := r.log.Leader(); leading && h.LostIn(r.store.Index()) {
		r.guard.Learn(store.EvidenceOf(h))
	}
}

// copyJudge implements raft.CopyJudge by the lineage. A member that is far behind replaces its database with a copy of the leader's. If the
// majority was rolled back, that would destroy the only copy of some writes.
type copyJudge struct {
	mvcc.LineageReader
	own    func() *mvcc.Index
	logger *slog.Logger
}

// Lacks implements raft.CopyJudge.
func (j *copyJudge) Lacks(end drivers.End) string {
	ix := j.own()
	theirs, own := j.Lineage(end), ix.Lineage()
	switch verdict := theirs.Judge(own.Point()); {
	case verdict.Lost():
		return theirs.LossTo(own).String()
	case j.Revision() < ix.Rev: // clients must not see the revision fall, whoever has made it
		return fmt.Sprintf("revision %d", ix.Rev)
	case verdict == lineage.Forgotten:
		j.logger.Warn("this member was down for too long to tell whether the leader has its last writes. "+
			"They are lost only if most members were rolled back to old copies in the meantime", "revision", ix.Rev)
	}
	return ""
}
