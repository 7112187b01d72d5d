package selfmanage

import (
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// Remains is what a damaged server can still tell of its history.
type Remains struct {
	// Cluster is 0 if it cannot be read. Origin is nil then, and also without a Raft log.
	Cluster uint64
	Origin  *uint64
	Forks   []*peerspb.Fork
	// End is the newest batch that is known to be committed. It is never nil. Its position is 0 if no batch can be read.
	End *peerspb.End
	// Point is that of the End, or unknown.
	Point lineage.Point
	// Diverged is set if the server has met another history. The leader may have scrubbed the batch that shows it.
	Diverged bool
	// Doubt is set if the files themselves show that no comparison can be trusted.
	Doubt error
}

// ErrAhead means that a damaged server has a committed batch which its cluster lacks.
var ErrAhead = errors.New("writes that the cluster lacks")

// CoveredBy returns nil if a leader's history has all the writes of the damaged data. The survey must have asked about r.End.
//
// The server sets its data aside after a nil. So each case that cannot prove the writes to be elsewhere is an error: the other members
// may run on old copies, or may have been recovered, and then the damaged data has the only copy of some writes.
func (r Remains) CoveredBy(leader *peerspb.State) error {
	switch {
	case r.Doubt != nil:
		return r.Doubt
	case leader == nil || leader.LacksEnd == nil:
		return errors.New("the leader has not compared its log with this data: it is unreachable, or has no quorum")
	case r.Cluster == 0 && r.End.Position == 0:
		return nil // not even keelson repair would find a write
	case r.Cluster == 0:
		return errors.New("this data no longer says which cluster it belongs to")
	case r.Cluster != leader.Cluster || r.Origin != nil && *r.Origin != leader.GetOrigin():
		return fmt.Errorf("%s leads a different cluster than the one that this data belongs to", leader.Name)
	case !sameForks(r.Forks, leader.Forks):
		return errors.New("the cluster was recovered after this data was written, so the cluster may lack the last writes in this data")
	case lineageOf(leader).Judge(r.Point).Lost():
		return fmt.Errorf("this server has %w", ErrAhead)
	case leader.GetLacksEnd(): // the histories have parted, and the lineage does not show entries that are unreadable or unapplied
		return fmt.Errorf("this server may have %w", ErrAhead)
	case r.Diverged && !lineageOf(leader).Judge(r.Point).Settled(): // Raft has met another history, so only the lineage can clear it
		return fmt.Errorf("this server may have %w", ErrAhead)
	}
	return nil
}

// Leader returns the answer of the leader that the given member knows, or nil.
func (s Survey) Leader(led *peerspb.State) *peerspb.State {
	for _, a := range s.where(Answer.isMember) {
		if a.State.Cluster == led.Cluster && a.State.Member == led.Leader {
			return a.State
		}
	}
	return nil
}
