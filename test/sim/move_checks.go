package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/standby/cutover"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/sqllog/verify"
	"github.com/keelson-io/keelson/test/sim/load"
)

// The clients of the era check the history across all moves. These checks add what no client of the owner can see.
const (
	promiseOneOwner  = "at most one store takes writes"
	promiseResumes   = "the source takes writes again after an attempt is given up"
	promiseSoundLog  = "the log of a standby is consistent"
	promiseWholeCopy = "--accept-loss takes a whole copy, and only without the source"
)

// writeToSource acts as a client that the operator has forgotten.
func (m *move) writeToSource(n *node) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	owned := m.isOwner()
	err := m.era.Load().Stray(ctx, n.conn)
	if err == nil && owned {
		m.fail(promiseOneOwner, "%s takes a write, although the standby is the owner", n)
	}
	return err
}

// checkSourceResumes demands that the servers finish or undo an attempt without the operator.
func (m *move) checkSourceResumes() {
	err := m.source.eventually(writeBound, func() error {
		if m.isOwner() {
			return nil
		}
		return m.writeToSource(pick(m.dice, m.source.nodes...))
	})
	if err != nil {
		m.source.failAndAudit(promiseResumes, "%v", err)
	}
}

// checkSourceStandsStill demands that each member is fenced, at times after a power cut, and that no lease has ended there.
func (m *move) checkSourceStandsStill() {
	if m.dice.chance(15) {
		m.tell("the source loses its power")
		m.source.crashAll()()
	}
	for _, n := range m.source.nodes {
		m.source.demandRefusal(promiseOneOwner, n.name+" takes a write after the cutover", rpctypes.ErrGRPCCorrupt, func() error { return m.writeToSource(n) })
		if got := m.source.contents(n).Header.Revision; m.response != nil && got != m.response.Revision {
			m.fail(promiseOneOwner, "%s is at revision %d, but the standby has taken over at %d", n, got, m.response.Revision)
		}
	}
}

// checkCompaction demands that no revision comes back which the source has compacted. Few clients would ask for one.
func (m *move) checkCompaction() {
	var compacted int64
	for _, ix := range m.source.indexes() {
		compacted = max(compacted, ix.Compact)
	}
	for _, ix := range m.standby.indexes() {
		if ix.Standby().Phase == mvcc.Owner && compacted > 1 && ix.Compact < compacted {
			m.fail(load.Linearizable, "the source is compacted at %d, but the owner only at %d", compacted, ix.Compact)
		}
	}
}

// checkLogs does what keelson check does, on each member.
func (w *world) checkLogs() {
	for _, n := range w.members() {
		w.await("the check of the log of "+n.name, func() error {
			s := n.store()
			if s == nil {
				return errors.New("it is down")
			}
			_, err := verify.Walk(context.Background(), s.Group.(*cluster.Cluster).Log(), verify.Options{
				Report: func(f verify.Finding) { w.fail(promiseSoundLog, "%s: %v", n, f) },
			})
			return err
		})
	}
}

// loseSource cuts a standby off for good, in its first copy, in its second, or while it follows. The clients stay with the source,
// and end their era there. The standby then takes over with what it has.
func (m *move) loseSource() {
	m.startStandby()
	switch m.dice.intN(4) {
	case 0:
		m.awaitStep(inCopy)
		m.dice.sleep(4 * m.stepTime())
	case 1:
		m.awaitPhase(standbypb.Phase_PHASE_FOLLOWING)
		m.checkLossIsRefused("it follows its source")
		m.source.hurry(2 * time.Second)
		m.dice.sleep(time.Second)
	default:
		m.fallBehind()
		m.awaitStep(inHalfCopy)
	}
	m.tell("the standby loses its source, and its power")
	reconnect, restart := m.standby.sever(), m.standby.crashAll()
	m.source.endEra()
	restart()

	state := m.awaitPhase(standbypb.Phase_PHASE_COPYING, standbypb.Phase_PHASE_FOLLOWING)
	m.tell("the standby has {%v}", state)
	if state.Revision == 0 {
		m.checkLossIsRefused("it has no copy")
		m.reach(pathLossRefused)
		return
	}
	if state.Revision < m.record.First() || state.Revision > m.record.Last() {
		m.fail(promiseWholeCopy, "the standby has revision %d, but the era had %d to %d", state.Revision, m.record.First(), m.record.Last())
	}
	m.standby.await("accept_loss", func() error {
		if err := m.acceptLoss(); !m.isOwner() {
			return fmt.Errorf("the standby is not the owner: %v", err)
		}
		return nil
	})
	if m.reach(pathLossAccepted); state.Phase == standbypb.Phase_PHASE_COPYING {
		m.reach(pathLossInCopy)
	}
	for _, n := range m.standby.nodes {
		m.checkValues(n, state.Revision)
		m.standby.checkRaised(n, mark{revision: m.record.Last()})
	}
	m.standby.mark(m.standby.nodes...)
	m.standby.checkLogs()

	m.tell("the source is back")
	reconnect()
	err := m.source.eventually(writeBound, func() error {
		_, err := call(pb.NewKVClient(m.source.leader().conn).Put, &pb.PutRequest{Key: []byte("/stray")})
		if err == nil {
			return errors.New("the source is back, and still takes writes")
		}
		return unless(err, rpctypes.ErrGRPCCorrupt.Error())
	})
	if err != nil {
		m.fail(promiseOneOwner, "%v", err)
	}
}

// checkValues demands the values that the source had at a revision. Leases may have ended. Unlike checkState it ignores the revisions
// of the keys, because a standby undoes half a copy by new writes.
func (m *move) checkValues(n *node, revision int64) {
	c, want := m.standby.contents(n), m.record.State(revision)
	for key, kv := range want {
		if c.get(key) == nil && kv.Lease == 0 {
			m.fail(promiseWholeCopy, "%s lacks %s of revision %d", n, key, revision)
		}
	}
	for _, got := range c.Kvs {
		if kv := want[string(got.Key)]; kv == nil || !bytes.Equal(got.Value, kv.Value) || got.Lease != kv.Lease {
			m.fail(promiseWholeCopy, "%s has %.200v, but revision %d had %.200v", n, got, revision, kv)
		}
	}
}

func (m *move) acceptLoss() error {
	ctx, cancel := context.WithTimeout(context.Background(), cutover.DefaultTimeout) // the server waits for each endpoint of the source
	defer cancel()
	_, err := m.client().Cutover(ctx, &standbypb.CutoverRequest{AcceptLoss: true})
	m.tell("Cutover with accept_loss returns %.300v", err)
	return err
}

// checkLossIsRefused repeats accept_loss until the server in charge refuses it.
func (m *move) checkLossIsRefused(because string) {
	m.standby.await("a refusal of accept_loss", func() error {
		err := m.acceptLoss()
		if err == nil || m.isOwner() {
			m.fail(promiseWholeCopy, "the standby takes over, although %s", because)
		}
		if grpcstatus.Code(err) == codes.FailedPrecondition {
			return nil
		}
		return err
	})
}
