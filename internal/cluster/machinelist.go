package cluster

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// With --pki-dir, the list of machines takes the place of --peers. The rules are in internal/cluster/trust/DESIGN.md.

var (
	errSizeByMachines = status.Error(codes.FailedPrecondition, "keelson: the size of this cluster depends on its number of machines: "+
		"add one with keelson member invite, or remove one with keelson member evict")
	errMachineListLags = errors.New("the leader's --pki-dir lacks the newest list of machines")
)

// checkMachineList returns an error while the leader's disk lacks the newest list of machines. The leader changes no member meanwhile. If
// it admitted a machine and then lost its data, its old list would let it found a second cluster without asking that machine.
func (m *manager) checkMachineList(ix *mvcc.Index) error {
	if m.flags.MachineList != nil && m.flags.MachineList().Logged != ix.Trust() {
		return errMachineListLags
	}
	return nil
}

// resizeForMachines makes the wanted size follow the number of machines. The caller holds membersLock.
func (m *manager) resizeForMachines(ctx context.Context, ix *mvcc.Index) error {
	wanted := ix.WantedSize().Members
	if m.flags.MachineList == nil || wanted == 0 || m.checkMachineList(ix) != nil {
		return nil
	}
	survey := m.lastSurvey.Load()
	size := m.flags.MachineList().Resize(wanted, m.flags.hasWitness, func(p selfmanage.Peer) bool {
		answers := survey != nil && slices.ContainsFunc(*survey, func(a selfmanage.Answer) bool { return a.Peer == p && a.State != nil })
		return answers || hasMember(ix, p.Name)
	})
	if size == wanted {
		return nil
	}
	return m.changeWantedSize(ctx, wanted, size)
}

// RefusesUpdate keeps a client from changing a peer URL. A URL without TLS would lead the Raft log past the members' keys.
func (c *Cluster) RefusesUpdate() error {
	if c.flags.MachineList == nil {
		return nil
	}
	return status.Error(codes.FailedPrecondition, "keelson: each machine of this cluster announces its own address: change it in that machine's settings, and restart it")
}
