package kube

import (
	"slices"
	"strings"
)

const (
	maxRevision = len("9223372036854775807")
	maxGrowth   = 4 << 10
	maxOpaque   = 1000
	// minObject turns the bytes of a reserve into a number of keys.
	minObject = 200
)

// This file decides which puts pass a full quota. Kubernetes must write in order to run and to clean up. So these puts pass:
//
//   - A put of an object into a Reserve that has room. Only the reserve's own keys count, so no other key can use it up.
//   - A put of compact_rev_key, with a value of the size of a revision. Otherwise the API server stops compacting.
//   - An update that grows a key by at most maxGrowth, if the object is being deleted or has one of the cleanupKinds.
//     A Dense object passes unread. It cannot grow far, because a large value is never dense.
//   - An update that grows an encrypted object by at most maxOpaque, because its fields cannot be read. These updates stop when the
//     scope exceeds its limit by more than a hundredth.
//
// The put must be the only write of its request, as each put of Kubernetes is. So a request inflates at most one value.
// The bytes of all these puts count as use.
//
// The evaluator asks this package, and must come to the same result on every server and in every program. So the package has no
// settings and no state, and the evaluator imports it instead of being given it. It must not know the index.

// cleanupKinds lists the kinds that Kubernetes must update before it deletes an object.
var cleanupKinds = []string{
	"Lease",               // the controllers stop if they cannot renew it
	"Job",                 // counts a pod before it removes the pod's finalizer
	"PersistentVolume",    // is marked as released
	"PodDisruptionBudget", // notes an eviction
}

// QuotaUse is a number of keys, and the total length of these keys and their values. Both may be negative.
type QuotaUse struct{ Keys, Bytes int64 }

func (u QuotaUse) within(most QuotaUse) bool { return u.Keys <= most.Keys && u.Bytes <= most.Bytes }

// QuotaPut is the only write of a request. It is not safe for concurrent use.
type QuotaPut struct {
	Key   string
	Value []byte
	// Adds is the change of use that the put causes.
	Adds QuotaUse

	opened *Object // see Put.object
}

// QuotaScope describes the keys that share a limit, which a put would exceed.
type QuotaScope struct {
	// Name is the prefix of these keys. QuotaPrefix is that of their quota, which may have a scope for each child.
	Name, QuotaPrefix string
	// MaxBytes is the limit of bytes. Excess is the use after the put, minus the limits.
	MaxBytes int64
	Excess   QuotaUse
	// AtMost reports whether the live keys with a prefix stay within a use, before the put.
	AtMost func(prefix string, most QuotaUse) bool
}

// Passes reports whether the put may exceed the limits of a scope.
func (p *QuotaPut) Passes(s QuotaScope) bool { return p.passesWithoutReserve(s) || p.reserved(s) }

// MayHideDeletion reports whether the put might have passed without its encryption.
func (p *QuotaPut) MayHideDeletion() bool { return p.smallUpdate() && p.object().Form == OpaqueForm }

// object returns the put's value. It opens the value once for all scopes.
func (p *QuotaPut) object() *Object {
	if p.opened == nil {
		p.opened = new(PeekObject(p.Value))
	}
	return p.opened
}

func (p *QuotaPut) smallUpdate() bool { return p.Adds.within(QuotaUse{Bytes: maxGrowth}) }

// passesWithoutReserve reports whether the put is one that Kubernetes needs in order to clean up.
func (p *QuotaPut) passesWithoutReserve(s QuotaScope) bool {
	switch {
	case p.Key == CompactRevKey && len(p.Value) <= maxRevision:
		return true
	case !p.smallUpdate():
		return false
	}
	o := p.object()
	if o.Form == OpaqueForm {
		return p.Adds.Bytes <= maxOpaque && s.Excess.Bytes <= s.MaxBytes/100
	}
	return o.Form == Dense || o.Deleting() || slices.Contains(cleanupKinds, o.Kind())
}

// reserved reports whether the put fits into a reserve.
func (p *QuotaPut) reserved(s QuotaScope) bool {
	r, ok := ReserveOf(p.Key)
	if !ok || !r.Under(s.QuotaPrefix) {
		return false
	}
	room := QuotaUse{r.Bytes / minObject, r.Bytes}
	// A client can invent any number of roots below its scope, and must not get new reserves with each.
	home := strings.TrimSuffix(s.Name, "/")
	ownRoot := strings.HasPrefix(home+"/", r.Root) || r.Root == home+Registry || IsWellKnownRoot(r.Root)
	if !ownRoot && !s.Excess.within(room) {
		return false
	}
	return s.AtMost(r.Prefix, QuotaUse{room.Keys - p.Adds.Keys, room.Bytes - p.Adds.Bytes}) && p.object().OfKubernetes()
}
