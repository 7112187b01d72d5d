package quota

import (
	"slices"

	"github.com/keelson-io/keelson/internal/kube/keyspace"
	"github.com/keelson-io/keelson/internal/kube/kubeobject"
)

// lane is a class of puts that has a scope's rate to itself (QR5).
type lane uint8

const (
	laneOrdinary lane = iota
	laneLeases
	laneReserves
	laneDeletions
)

// minDeletionRate is the least rate of an exact key whose object is being deleted. A put that waits behind a loop always finds the
// key changed, and so no finalizer could be removed.
const minDeletionRate = 1e6

// rate returns the bytes a second of the put's lane.
func (c *charged) rate() int64 {
	if c.lane == laneDeletions && c.quota.Exact {
		return max(c.quota.WriteRate, minDeletionRate)
	}
	return c.quota.WriteRate
}

// chooseLanes moves a request out of the ordinary lane if Kubernetes depends on it. Such a request has one put.
func (c Charge) chooseLanes() {
	if len(c) == 0 || slices.ContainsFunc(c, func(s charged) bool { return s.put == nil || s.put != c[0].put }) {
		return
	}
	object := kubeobject.Peek(c[0].put.Value)
	r, ok := keyspace.ReserveOf(string(c[0].put.Key))
	ok = ok && object.OfKubernetes()
	deleting := object.Deleting()
	for i := range c {
		switch reserved := ok && r.Under(c[i].quota.Prefix); {
		case reserved && r.Leases:
			c[i].lane = laneLeases
		case deleting:
			c[i].lane = laneDeletions
		case reserved:
			c[i].lane = laneReserves
		}
	}
}
