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
