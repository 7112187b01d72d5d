package selfmanage

import (
	"fmt"
	"slices"
	"strings"
)

// MachineList takes the place of --peers for a server with --pki-dir. It changes while the server runs. See "The list of peers" in
// internal/cluster/trust/DESIGN.md.
type MachineList struct {
	Peers Peers
	// Staying is how many of the first peers are not leaving.
	Staying int
	// Evicted is set if this server's machine was removed for good.
	Evicted bool
	// Logged is the log's record, as far as Peers has taken it in.
	Logged string
}

// SizeFor returns how many of so many machines vote. An even number of voters would survive no more failures than one less.
func SizeFor(machines int, witness bool) int {
	if machines == 2 && witness {
		return 2
	}
	return max(1, machines-1+machines%2)
}

// Resize returns the size that should follow the wanted one. runs reports whether a peer is a member, or answers.
//
// The size grows only once all machines of the new size run, so that the cluster does not stop at an even number of voters. It shrinks only
// if fewer machines are left, never because one is silent.
func (r MachineList) Resize(wanted int, witness bool, runs func(Peer) bool) int {
	size := SizeFor(r.Staying, witness)
	if size > wanted && !slices.ContainsFunc(r.Peers[:size], func(p Peer) bool { return !runs(p) }) {
		return size
	}
	return min(wanted, max(r.Staying, 1))
}

// SpareError says that a server waits only because its cluster needs no further voter. Nothing is wrong with it.
type SpareError struct{ error }

// Spare says why a machine that the cluster does not want yet has no vote. size is the result of SizeFor.
func (s Survey) Spare(rank, size int) error {
	if rank >= size {
		return SpareError{fmt.Errorf("this machine is a spare, with no vote and no data, because an even number of voters would tolerate no more failures than a cluster of %d. "+
			"It gets a vote when another machine joins. To add one, run keelson member invite", size)}
	}
	silent := s[:size].Silent().Names()
	if len(silent) == 0 {
		return fmt.Errorf("the cluster is about to grow to %d voters. If this persists, check that the leader can reach the peer ports of all machines", size)
	}
	return fmt.Errorf("the cluster grows to %d voters once these machines are running too: %s. Start them, or remove them with keelson member evict",
		size, strings.Join(silent, ", "))
}
