package mvcc

import (
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/kube/keyspace"
	"github.com/keelson-io/keelson/internal/kube/kubeobject"
)

// Kubernetes must write in order to run and to clean up. So these puts pass a full quota:
//
//   - A put of an object into a keyspace.Reserve that has room. Only the reserve's own keys count, so no other key can use it up.
//   - A put of compact_rev_key, with a value of the size of a revision. Otherwise the API server stops compacting.
//   - An update that grows a key by at most maxExcused, if the object is being deleted or has one of the cleanupKinds.
//     A kubeobject.Dense object passes unread. It cannot grow far, because a large value is never dense.
//   - An update that grows an encrypted object by at most maxOpaque, because its fields cannot be read. These updates stop when the
//     scope exceeds its limit by more than a hundredth.
//
// The put must be the only write of its request, as each put of Kubernetes is. So a request inflates at most one value.
// The bytes of all these puts count as use.

const (
	maxRevision = len("9223372036854775807")
	maxExcused  = 4 << 10
	maxOpaque   = 1000
	// minObject turns the bytes of a reserve into a number of keys.
	minObject = 200
)

// cleanupKinds lists the kinds that Kubernetes must update before it deletes an object.
var cleanupKinds = []string{
	"Lease",               // the controllers stop if they cannot renew it
	"Job",                 // counts a pod before it removes the pod's finalizer
	"PersistentVolume",    // is marked as released
	"PodDisruptionBudget", // notes an eviction
}

// object returns the put's value. It opens the value once for all quotas.
func (p *netPut) object() *kubeobject.Object {
	if p.opened == nil {
		p.opened = new(kubeobject.Peek(p.value))
	}
	return p.opened
}

func (p *netPut) smallUpdate() bool { return p.adds.within(use{bytes: maxExcused}) }

// mayHideDeletion reports whether p might have been excused without its encryption.
func (p *netPut) mayHideDeletion() bool {
	return p.alone && p.smallUpdate() && p.object().Form == kubeobject.Opaque
}

// excused reports whether p passes a full quota. The first argument is the number of bytes by which the scope would exceed its limit.
func (p *netPut) excused(excess, limit int64) bool {
	switch {
	case p.key == keyspace.CompactRevKey && len(p.value) <= maxRevision:
		return true
	case !p.smallUpdate():
		return false
	}
	o := p.object()
	if o.Form == kubeobject.Opaque {
		return p.adds.bytes <= maxOpaque && excess <= limit/100
	}
	return o.Form == kubeobject.Dense || o.Deleting() || slices.Contains(cleanupKinds, o.Kind())
}

// reserved reports whether the only put of g fits into a reserve. The scope would exceed its limit by excess.
func (ix *Index) reserved(g growth, excess use) bool {
	p := g.puts[0]
	r, ok := keyspace.ReserveOf(p.key)
	if !ok || !r.Under(g.quota.Prefix) {
		return false
	}
	room := use{r.Bytes / minObject, r.Bytes}
	// A client can invent any number of roots below its scope, and must not get new reserves with each.
	home := strings.TrimSuffix(g.scope.name, "/")
	ownRoot := strings.HasPrefix(home+"/", r.Root) || r.Root == home+keyspace.Registry || keyspace.WellKnown(r.Root)
	if !ownRoot && !excess.within(room) {
		return false
	}
	return ix.keys.atMost(scope{name: r.Prefix}, room.minus(p.adds)) && p.object().OfKubernetes()
}
