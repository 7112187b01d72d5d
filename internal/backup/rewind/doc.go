// Package rewind brings the keys of a running store back to a past moment, by new writes. It is the command keelson rewind, without
// flags and printing.
//
// NewPlan compares the present keys with the server's own history, or with a source. Plan.Apply writes the difference.
//
// # Invariants
//
//   - NewPlan writes nothing. It reads every value that Apply needs, so a bad source changes nothing.
//   - Without Options.Force, Apply writes no key that has changed since the plan was made. The exception is a Kubernetes
//     object that is gone, or has changed since Apply began. Controllers do that in answer to the rewind's own writes, and must not stop it.
//   - A key whose lease has ended is not brought back.
//   - A plan counts the keys that Kubernetes would delete again. Without Options.Force, Apply refuses a plan that brings back nothing else.
//   - There is no plan for a selection that matches no key, because it is probably misspelled.
//   - Each Kubernetes object is written in a revision of its own. kubeobject.NeedsOwnRevision says why.
//   - An object replaces one with another UID by a delete and a create, never by an update. Kubernetes' garbage collector notices the
//     end of a UID only by a delete, so the pods of a replaced ReplicaSet would run on. At most one key is missing between the two.
//
// A Plan is for one goroutine.
package rewind
