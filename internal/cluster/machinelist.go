package cluster

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has what the leader does if --pki-dir has the list of peers. The rules are in internal/cluster/trust/DESIGN.md.

var (
	errSizeByMachines = status.Error(codes.FailedPrecondition, "keelson: the size of this cluster depends on its number of machines: "+
		"add one with keelson member invite, or remove one with keelson member evict")
	errMachineListLags = errors.New("the leader's --pki-dir lacks the newest list of machines")
)

// checkMachineList implements rule LS2.
func (m *manager) checkMachineList(ix *mvcc.Index) error {
	if m.flags.MachineList != nil && m.flags.MachineList().Logged != ix.Trust() {
		return errMachineListLags
	}
	return nil
}

// resizeForMachines implements rule LS3. The caller holds membersLock.
func (m *manager) resizeForMachines(ctx context.Context, ix *mvcc.Index) error {
	wanted := ix.WantedSize().Members
	if m.flags.MachineList == nil || wanted == 0 || m.checkMachineList(ix) != nil {
		return nil
	}
	survey := m.lastSurvey.Load()
	size := m.flags.MachineList().Resize(wanted, m.flags.hasWitness, func(p selfmanage.Peer) bool {
		return slices.ContainsFunc(ix.Members(), func(x *mvcc.Member) bool { return x.Name == p.Name }) ||
			survey != nil && slices.ContainsFunc(*survey, func(a selfmanage.Answer) bool { return a.Peer == p && a.State != nil })
	})
	if size == wanted {
		return nil
	}
	if _, err := m.store.Do(ctx, &mvcc.Resize{Members: size}, 0); err != nil {
		return err
	}
	m.logger.Info("the wanted size has changed", "from", wanted, "to", size)
	wait.Nudge(m.wakeup)
	return nil
}

// RefusesUpdate keeps a client from changing a peer URL. A URL without TLS would lead the Raft log past the members' keys (KY1).
func (c *Cluster) RefusesUpdate() error {
	if c.flags.MachineList == nil {
		return nil
	}
	return status.Error(codes.FailedPrecondition, "keelson: each machine of this cluster announces its own address: change it in that machine's settings, and restart it")
}
