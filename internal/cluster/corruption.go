package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// logCheck is how often the leader compares the members' logs.
	logCheck = 10 * time.Second
	// logHashes is the maximum number of log positions whose hashes the leader compares.
	logHashes = 64
	// hashTime is the timeout of a HashKV call to another member, which must read its whole database to answer.
	hashTime = time.Minute
)

// compareMembers periodically compares the members' logs, and optionally the members' databases, while this server is the leader.
func (c *Cluster) compareMembers(ctx context.Context) error {
	select {
	case <-c.port.needed:
	case <-ctx.Done():
		return nil
	}
	o := &c.flags
	logs := time.Tick(logCheck)
	databases := time.Tick(o.CorruptCheckTime) // nil unless the interval is positive
	var compactions <-chan time.Time
	if o.Gates.Enabled("CompactHashCheck") {
		compactions = time.Tick(o.CompactHashCheckTime)
	}
	var checked int64 // the compact revision at the last complete comparison of the databases
	for {
		check := c.compareDatabases
		select {
		case <-ctx.Done():
			return nil
		case <-logs:
			check = c.compareLogs
		case <-databases:
		case <-compactions:
			if c.store.Index().Compact <= checked {
				continue
			}
		}
		if _, _, leading, _ := c.log.Leader(); !leading {
			continue
		}
		compacted := c.store.Index().Compact
		complete, err := check(ctx)
		switch {
		case ctx.Err() != nil:
			return nil
		case err != nil:
			c.logger.Warn("the members could not be compared", "error", err)
		case complete:
			checked = compacted
		}
	}
}

// askOthers runs the callback in parallel for each other member that is reachable, and waits for all calls. It returns the number of other
// members, including the unreachable ones.
//
// It leaves out a member that Raft ignores because its log has diverged. The condition rival_cluster reports that member already. A CORRUPT
// alarm would never reach it, and would still be raised after the operator has removed it.
func (c *Cluster) askOthers(ask func(id uint64, conn *grpc.ClientConn)) (count int) {
	self := c.Self().Member
	net := c.connections()
	var asking sync.WaitGroup
	for _, m := range c.store.Index().Members() {
		if _, ignored := c.rivalry.diverged.Load(m.ID); m.ID == self || ignored {
			continue
		}
		count++
		if conn, err := net.Conn(m.ID); err == nil {
			asking.Go(func() { ask(m.ID, conn) })
		}
	}
	asking.Wait()
	return count
}

// compareLogs compares the members' hashes of the applied commands at a recent position. It skips members that are too far behind.
// The first result reports whether all databases were compared. It is always false here, because compareLogs reads no database.
func (c *Cluster) compareLogs(ctx context.Context) (complete bool, err error) {
	_, term, _, _ := c.log.Leader()
	hashes := map[int64]map[uint64]uint64{}
	r := new(peerpb.HashesRequest)
	for _, h := range c.log.Hashes(logHashes) {
		r.Positions = append(r.Positions, h.Position)
		hashes[h.Position] = map[uint64]uint64{c.Self().Member: h.Sum}
	}
	asking, cancel := context.WithTimeout(ctx, c.flags.RequestTimeout())
	defer cancel()
	var mu sync.Mutex
	c.askOthers(func(id uint64, conn *grpc.ClientConn) {
		resp, err := peerpb.NewPeerClient(conn).Hashes(asking, r)
		if err != nil {
			c.logger.Debug("a member does not report its hashes", "member", fmt.Sprintf("%x", id), "error", err)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		for _, h := range resp.GetHashes() {
			if at := hashes[h.GetPosition()]; at != nil {
				at[id] = h.GetHash()
			}
		}
	})
	at, answers := bestPosition(hashes)
	return false, c.raiseCorrupt(ctx, term, suspects(answers, c.store.Index()), "position", at, "hashes", formatAnswers(answers))
}

type databaseHash struct {
	sum uint32
	// ahead is set if the member's revision or compact revision is higher than the leader's.
	ahead bool
}

// compareDatabases compares the members' database hashes at one revision. A member that is ahead of the leader counts as a mismatch.
// Other members are skipped if they lag, do not answer, or have a different compact revision. complete is true if no member was skipped.
func (c *Cluster) compareDatabases(ctx context.Context) (complete bool, err error) {
	_, term, _, _ := c.log.Leader()
	own, err := c.store.HashKV(ctx, 0)
	if err != nil {
		return false, err
	}
	responses := map[uint64]*pb.HashKVResponse{}
	var mu sync.Mutex
	count := c.askOthers(func(id uint64, conn *grpc.ClientConn) {
		resp, err := hashOf(ctx, conn, own.Revision)
		if err != nil {
			c.logger.Warn("a member's database cannot be compared", "member", fmt.Sprintf("%x", id), "revision", own.Revision, "error", err)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		responses[id] = resp
	})
	now, err := c.store.Linearizable(ctx)
	if err != nil {
		return false, err
	}
	answers := map[uint64]databaseHash{c.Self().Member: {sum: own.Sum}}
	for id, r := range responses {
		switch ahead := r.GetHeader().GetRevision() > now.Rev || r.CompactRevision > now.Compact; {
		case ahead:
			answers[id] = databaseHash{ahead: true}
		case r.CompactRevision == own.Compact:
			answers[id] = databaseHash{sum: r.Hash}
		}
	}
	complete = len(answers) == count+1
	c.logger.Info("compared the members' databases", "revision", own.Revision, "compact_revision", own.Compact, "members", len(answers))
	return complete, c.raiseCorrupt(ctx, term, suspects(answers, now), "revision", own.Revision, "compact_revision", own.Compact, "hashes", formatAnswers(answers))
}

func hashOf(ctx context.Context, conn *grpc.ClientConn, revision int64) (*pb.HashKVResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, hashTime)
	defer cancel()
	return pb.NewMaintenanceClient(conn).HashKV(ctx, &pb.HashKVRequest{Revision: revision})
}

// raiseCorrupt raises the CORRUPT alarm for the given members, if this server is still the leader in the given term.
func (c *Cluster) raiseCorrupt(ctx context.Context, term uint64, members []uint64, found ...any) error {
	var errs []error
	for _, id := range members {
		if _, now, leading, _ := c.log.Leader(); !leading || now != term {
			return nil
		}
		if hasCorruptAlarm(c.store.Index(), id) {
			continue
		}
		text := "a member's data differs from that of the quorum: raising the CORRUPT alarm for it"
		if id == everyone {
			text = "the members' data differs, and no quorum agrees: raising the CORRUPT alarm for all"
		}
		c.logger.Error(text, append([]any{"member", fmt.Sprintf("%x", id)}, found...)...)
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: id, Alarm: pb.AlarmType_CORRUPT}
		if _, err := c.store.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), alarm, 0); err != nil {
			errs = append(errs, fmt.Errorf("raise the CORRUPT alarm: %w", err))
		}
	}
	return errors.Join(errs...)
}

// hasCorruptAlarm reports whether a CORRUPT alarm names exactly this ID. An alarm for all members counts only if id is 0.
func hasCorruptAlarm(ix *mvcc.Index, id uint64) bool {
	return slices.ContainsFunc(ix.Alarms(), func(a mvcc.Alarm) bool { return a.Member == id && a.Type == int32(pb.AlarmType_CORRUPT) })
}

func formatAnswers[A any](answers map[uint64]A) map[string]string {
	out := map[string]string{}
	for id, a := range answers {
		out[fmt.Sprintf("%x", id)] = fmt.Sprintf("%+v", a)
	}
	return out
}

// initialCheck compares an existing database with those of the other members before Raft starts, as etcd does.
// The check skips members that are unreachable, lag, or have another compact revision.
func (c *Cluster) initialCheck(ctx context.Context) error {
	if !c.flags.Gates.Enabled("InitialCorruptCheck") || len(c.store.Index().Members()) == 0 {
		return nil
	}
	self := fmt.Sprintf("%x", c.Self().Member)
	own, err := c.store.LocalHashKV(ctx, 0)
	if d, ok := errors.AsType[*damage.Error](err); ok && d.Count > 0 {
		// A damaged value is never served, and only a running member can heal or overwrite it.
		c.logger.Warn("initial corruption checking is skipped, because a value is damaged", "member", self, "error", err)
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s failed to fetch hash (%w)", self, err)
	}
	var mu sync.Mutex
	differ, same := 0, 0
	hashes := map[uint64]uint32{c.Self().Member: own.Sum}
	c.askOthers(func(id uint64, conn *grpc.ClientConn) {
		resp, err := hashOf(ctx, conn, own.Revision)
		// A member that is known to be corrupt, or that has another history, must not keep a healthy one from starting.
		differs := err == nil && resp.Hash != own.Sum
		expected := differs && (hasCorruptAlarm(c.store.Index(), id) || c.hasForked(ctx, conn))
		mu.Lock()
		defer mu.Unlock()
		text := ""
		switch {
		case err != nil:
			text = hashErrorText(err)
		case resp.Hash == own.Sum:
			same++
			hashes[id] = resp.Hash
			return
		case resp.CompactRevision != own.Compact:
			text = "found different compact revision values from remote peer"
		default:
			if !expected {
				differ++
			}
			hashes[id] = resp.Hash
			text = "found different hash values from remote peer"
		}
		c.logger.Warn(text, append(describeHash(own), "remote_peer", fmt.Sprintf("%x", id), "remote_revision", resp.GetHeader().GetRevision(),
			"remote_compact_revision", resp.GetCompactRevision(), "remote_hash", resp.GetHash(), "error", err)...)
	})
	if slices.Equal(verdict(hashes, votersOf(c.store.Index())), []uint64{c.Self().Member}) {
		return fmt.Errorf("%s %w", self, start.ErrOutvoted)
	}
	if differ > 0 {
		return fmt.Errorf("%s found data inconsistency with peers", self)
	}
	c.logger.Info("initial corruption checking passed; no corruption", append(describeHash(own), "member", self, "peers", same)...)
	return nil
}

// hasForked reports whether a member with --peers has another history. That is no corruption, and package selfmanage decides who serves.
func (c *Cluster) hasForked(ctx context.Context, conn *grpc.ClientConn) bool {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	state, err := peerspb.NewPeersClient(conn).Hello(ctx, new(peerspb.HelloRequest))
	return err == nil && lineage.Compare(c.store.Index().Lineage(), lineage.Decode(state.Lineage)).Parted()
}

func describeHash(h sqllog.Hash) []any {
	return []any{"revision", h.Revision, "compact_revision", h.Compact, "hash", h.Sum}
}

func hashErrorText(err error) string {
	switch {
	case errors.Is(err, rpctypes.ErrGRPCFutureRev):
		return "cannot fetch hash from slow remote peer"
	case errors.Is(err, rpctypes.ErrGRPCCompacted):
		return "cannot fetch hash from remote peer; local member is behind"
	}
	return "cannot fetch hash from remote peer"
}

// everyone is the member ID of an alarm for all members.
const everyone = 0

// verdict returns the members whose answer differs from the answer of a majority of the voters, as etcd's CompactHashCheck does.
// If the answers differ and none has a majority, the result holds only the ID 0, which means all members.
//
// A voter that did not answer is never in the result, but still counts in the size of the cluster. Learners do not count toward a majority.
func verdict[A comparable](answers map[uint64]A, voters []uint64) []uint64 {
	votes := map[A]int{}
	different := map[A]bool{}
	for id, a := range answers {
		different[a] = true
		if slices.Contains(voters, id) {
			votes[a]++
		}
	}
	if len(different) <= 1 {
		return nil
	}
	for right, n := range votes {
		if n <= len(voters)/2 {
			continue
		}
		var wrong []uint64
		for id, a := range answers {
			if a != right {
				wrong = append(wrong, id)
			}
		}
		return slices.Sorted(slices.Values(wrong))
	}
	return []uint64{everyone}
}

// suspects returns the members that need a CORRUPT alarm. Unlike verdict, it does not name all members because of one that already has
// the alarm.
func suspects[A comparable](answers map[uint64]A, ix *mvcc.Index) []uint64 {
	voters := votersOf(ix)
	wrong := verdict(answers, voters)
	if !slices.Contains(wrong, everyone) {
		return wrong
	}
	trusted := maps.Clone(answers)
	maps.DeleteFunc(trusted, func(id uint64, _ A) bool { return hasCorruptAlarm(ix, id) })
	return verdict(trusted, voters)
}

func votersOf(ix *mvcc.Index) []uint64 {
	var ids []uint64
	for _, m := range ix.Members() {
		if !m.IsLearner {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// bestPosition returns the position for which the most members reported a hash, and those hashes. In a tie, the later position wins.
func bestPosition(hashes map[int64]map[uint64]uint64) (at int64, answers map[uint64]uint64) {
	for _, p := range slices.Sorted(maps.Keys(hashes)) {
		if len(hashes[p]) >= len(answers) {
			at = p
			answers = hashes[p]
		}
	}
	return at, answers
}

// Corrupt reports whether a CORRUPT alarm applies to this server. Normally an alarm applies only if it names this member or all members.
// If the cluster has no other voter, every CORRUPT alarm applies.
func (r *replica) Corrupt(ix *mvcc.Index) bool {
	if self := r.Self().Member; othersVote(ix, self) {
		return ix.Corrupt(self)
	}
	return ix.Alarmed(int32(pb.AlarmType_CORRUPT))
}

// othersVote reports whether the cluster has a voter other than id. Such a voter can serve clients while member id is corrupt.
func othersVote(ix *mvcc.Index, id uint64) bool {
	return slices.ContainsFunc(ix.Members(), func(m *mvcc.Member) bool { return m.ID != id && !m.IsLearner })
}

// alarmsChanged updates c.corrupted and wakes the loop in Cluster.run.
func (c *Cluster) alarmsChanged(ix *mvcc.Index) {
	c.alarmMu.Lock()
	defer c.alarmMu.Unlock()
	if c.connections() == nil {
		return
	}
	now := *c.corrupted.Load()
	stopped := wait.Closed(now)
	self := fmt.Sprintf("%x", c.Self().Member)
	switch stop := ix.Corrupt(c.Self().Member) && othersVote(ix, c.Self().Member); {
	case stop && !stopped:
		c.logger.Error("a CORRUPT alarm is raised for this member. It serves no keys until the alarm is disarmed. If its data differs from that of the other members, "+
			"replace it: remove it from the cluster, empty its data directory and add it again. With --peers or after keelson init, stop it, move its data directory away and start it instead", "member", self, "all", ix.Corrupt(0))
		close(now)
	case !stop && stopped:
		c.logger.Warn("the CORRUPT alarm for this member is disarmed; it serves keys again", "member", self)
		c.corrupted.Store(new(make(chan struct{})))
	}
	wait.Nudge(c.changed)
}
