package membership

import (
	"context"
	"errors"
)

// MaxSize limits the wanted size, and the number of peers.
const MaxSize = 32

// Size is the leader's view of a cluster's size.
type Size struct {
	// Wanted is the wanted size.
	Wanted int
	// Voters is the number of members that vote.
	Voters int
	// Founding is set while the cluster serves no clients, because it has never had all its members.
	Founding bool
	// Leaving names the extra members that have not left yet.
	Leaving []string
	// Missing names the wanted peers that do not vote yet, as far as the leader knows them.
	Missing []string
	// Obstacle says why the cluster cannot shrink now, and what to do. It is empty if nothing is in the way.
	Obstacle string
}

// Shrunk reports whether the servers after the wanted size may be stopped.
func (s Size) Shrunk() bool { return len(s.Leaving) == 0 && s.Obstacle == "" }

// Sizer reads and sets the wanted size. It works only on the leader. Elsewhere it returns drivers.ErrNotLeader.
type Sizer interface {
	// Size returns the current state.
	Size(ctx context.Context) (Size, error)
	// Resize commits a wanted size from 1 to MaxSize. It does not wait for any member to join or leave.
	Resize(ctx context.Context, members int) (Size, error)
}

// ErrUnmanaged is a Sizer's error on a server without --peers.
var ErrUnmanaged = errors.New("the cluster has no wanted size, because its leader runs without --peers: add and remove its members one by one")
