package pki

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// A machine describes itself to the others by one call. Packages look and picture give the bytes their meaning.

// Question asks a machine to describe itself.
type Question struct {
	// ProveMS also asks for the overview with the promises, and is the time for their evidence.
	ProveMS int64 `json:"prove_ms,omitempty"`
	// Newcomer asks instead how the server reaches a machine that wants to join. Only the keeper sets it, after it has checked the token.
	Newcomer *trust.Machine `json:"-"`
}

// Description is a machine's answer.
type Description struct {
	View     []byte `json:"view,omitempty"`
	Overview []byte `json:"overview,omitempty"`
	// Runs is set if the machine has proved its key.
	Runs bool `json:"-"`
}

// ErrForeignServer means that a program without the machine's key has answered at the machine's address.
var ErrForeignServer = errors.New("another program responds at that address")

// Describe asks a machine about itself.
func (id *identity) Describe(ctx context.Context, m trust.Machine, q Question) (Description, error) {
	conn, err := id.connect(ctx, contactOf(m))
	if errors.Is(err, errOtherKey) || errors.Is(err, errNotKeeper) {
		return Description{}, ErrForeignServer
	}
	if err != nil {
		return Description{}, err
	}
	d := Description{Runs: true}
	resp, err := converse(ctx, conn, m.ForMachines(), request{Describe: &q})
	if err == nil && resp.Description != nil {
		d.View, d.Overview = resp.Description.View, resp.Description.Overview
	}
	return d, err
}

// System returns the network and the clock that the directory was opened with.
func (d *Dir) System() machine.Machine { return d.system }

// Machines returns the machines of the directory's record.
func (d *Dir) Machines() []trust.Machine { return d.record.List() }

// Others returns the machines that the server knows, without its own.
func (k *Keeper) Others() (all []trust.Machine) {
	for _, m := range k.known.Load().List() {
		if m.ID() != k.keyID {
			all = append(all, m)
		}
	}
	return all
}

// Arrival is a machine's call.
type Arrival struct {
	At time.Time
	// From is an IP address.
	From string
}

// arrivals has the last Arrival of each machine, by its KeyID. It is safe for concurrent use.
type arrivals struct{ last sync.Map }

func (a *arrivals) note(caller string, from net.Addr) {
	ip, _, _ := net.SplitHostPort(from.String())
	a.last.Store(caller, Arrival{time.Now(), ip})
}

// LastCall returns the last exchange that a machine has begun, or the zero value. A machine without a leader calls every two seconds.
func (k *Keeper) LastCall(m trust.Machine) Arrival {
	stored, _ := k.arrivals.last.Load(m.ID())
	last, _ := stored.(Arrival)
	return last
}
