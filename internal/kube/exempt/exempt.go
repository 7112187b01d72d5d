// Package exempt decides which puts pass a full quota. Kubernetes must write in order to run and to clean up. So these puts pass:
//
//   - A put of an object into a keyspace.Reserve that has room. Only the reserve's own keys count, so no other key can use it up.
//   - A put of compact_rev_key, with a value of the size of a revision. Otherwise the API server stops compacting.
//   - An update that grows a key by at most maxGrowth, if the object is being deleted or has one of the cleanupKinds.
//     A kubeobject.Dense object passes unread. It cannot grow far, because a large value is never dense.
//   - An update that grows an encrypted object by at most maxOpaque, because its fields cannot be read. These updates stop when the
//     scope exceeds its limit by more than a hundredth.
//
// The put must be the only write of its request, as each put of Kubernetes is. So a request inflates at most one value.
// The bytes of all these puts count as use.
//
// The evaluator asks this package, and must come to the same result on every server and in every program. So the package has no
// settings and no state, and the evaluator imports it instead of being given it. It must not know the index.
package exempt

import (
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/kube/keyspace"
	"github.com/keelson-io/keelson/internal/kube/kubeobject"
)

const (
	maxRevision = len("9223372036854775807")
	maxGrowth   = 4 << 10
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

// Use is a number of keys, and the total length of these keys and their values. Both may be negative.
type Use struct{ Keys, Bytes int64 }

func (u Use) within(most Use) bool { return u.Keys <= most.Keys && u.Bytes <= most.Bytes }

// Put is the only write of a request. It is not safe for concurrent use.
type Put struct {
	Key   string
	Value []byte
	// Adds is the change of use that the put causes.
	Adds Use

	opened *kubeobject.Object // see Put.object
}

// Scope describes the keys that share a limit, which a put would exceed.
type Scope struct {
	// Name is the prefix of these keys. QuotaPrefix is that of their quota, which may have a scope for each child.
	Name, QuotaPrefix string
	// MaxBytes is the limit of bytes. Excess is the use after the put, minus the limits.
	MaxBytes int64
	Excess   Use
	// AtMost reports whether the live keys with a prefix stay within a use, before the put.
	AtMost func(prefix string, most Use) bool
}

// Passes reports whether the put may exceed the limits of a scope.
func (p *Put) Passes(s Scope) bool { return p.passesWithoutReserve(s) || p.reserved(s) }

// MayHideDeletion reports whether the put might have passed without its encryption.
func (p *Put) MayHideDeletion() bool { return p.smallUpdate() && p.object().Form == kubeobject.Opaque }

// object returns the put's value. It opens the value once for all scopes.
func (p *Put) object() *kubeobject.Object {
	if p.opened == nil {
		p.opened = new(kubeobject.Peek(p.Value))
	}
	return p.opened
}

func (p *Put) smallUpdate() bool { return p.Adds.within(Use{Bytes: maxGrowth}) }

// passesWithoutReserve reports whether the put is one that Kubernetes needs in order to clean up.
func (p *Put) passesWithoutReserve(s Scope) bool {
	switch {
	case p.Key == keyspace.CompactRevKey && len(p.Value) <= maxRevision:
		return true
	case !p.smallUpdate():
		return false
	}
	o := p.object()
	if o.Form == kubeobject.Opaque {
		return p.Adds.Bytes <= maxOpaque && s.Excess.Bytes <= s.MaxBytes/100
	}
	return o.Form == kubeobject.Dense || o.Deleting() || slices.Contains(cleanupKinds, o.Kind())
}

// reserved reports whether the put fits into a reserve.
func (p *Put) reserved(s Scope) bool {
	r, ok := keyspace.ReserveOf(p.Key)
	if !ok || !r.Under(s.QuotaPrefix) {
		return false
	}
	room := Use{r.Bytes / minObject, r.Bytes}
	// A client can invent any number of roots below its scope, and must not get new reserves with each.
	home := strings.TrimSuffix(s.Name, "/")
	ownRoot := strings.HasPrefix(home+"/", r.Root) || r.Root == home+keyspace.Registry || keyspace.WellKnown(r.Root)
	if !ownRoot && !s.Excess.within(room) {
		return false
	}
	return s.AtMost(r.Prefix, Use{room.Keys - p.Adds.Keys, room.Bytes - p.Adds.Bytes}) && p.object().OfKubernetes()
}
