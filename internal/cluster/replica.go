package cluster

import (
	"fmt"
	"log/slog"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/lineage/raise"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A replica is a member's settings, its log and its store. All parts of a member share it. No field changes once the store is loaded.
type replica struct {
	flags      Flags
	logger     *slog.Logger
	counted    *metrics.Metrics
	conditions *condition.List
	dialing    peer.Dialing
	forcing    *forcing // nil unless this member becomes a cluster of its own
	witnessed  bool     // --witness is set
	hadPact    bool     // the member has had a pact before this start

	log   *raft.Log
	store *sqllog.Store // nil until Cluster.Start
	guard *raise.Guard  // likewise
}

// Self returns the IDs of this member and its cluster.
func (r *replica) Self() raft.Identity {
	id, _ := r.log.Identity()
	return id
}

// removed reports whether a member is removed both in the store's log and in Raft's configuration.
// A member that is removed only in the log still votes.
func (r *replica) removed(id uint64) bool {
	return r.store.Index().Removed(id) && !r.log.Configured(id)
}

func (r *replica) isCorrupt(id uint64) bool { return r.store.Index().Corrupt(id) }

// leader returns the leader to report to clients. The result is 0 if no leader is known, or if this member's disk hangs.
// The server's own decisions must use r.log.Leader instead, because the detection of a hanging disk depends on timing.
func (r *replica) leader() (leader uint64, leading bool, changed <-chan struct{}) {
	leader, _, leading, changed = r.log.Leader()
	if r.stalled() {
		return 0, false, changed
	}
	return leader, leading, changed
}

// stalled reports whether this member's disk hangs.
func (r *replica) stalled() bool { return wait.Closed(r.log.Halted()) }

const minLeaderTimeout = 3 * time.Second

// leaderTimeout returns how long a member waits for a leader: three election timeouts, as in etcd. The result is at least 3 seconds.
// That leaves time for a removed member to receive several reports of its removal.
func (r *replica) leaderTimeout() time.Duration {
	return max(leaderlessElections*r.flags.Election(), minLeaderTimeout)
}

// absent is datastore.Absent for a member that may be of a pair.
func (r *replica) absent(ix *mvcc.Index) []uint64 {
	if len(r.flags.Peers()) == 0 && !r.hadPact {
		return nil
	}
	return datastore.Absent(r.log, ix)
}

func (r *replica) nameOf(id uint64) string {
	if m := r.store.Index().MemberByID(id); m != nil && m.Name != "" {
		return m.Name
	}
	return fmt.Sprintf("%x", id)
}
