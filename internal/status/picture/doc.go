// Package picture puts together what the machines of a cluster say and see, and turns it into findings with their plans.
//
// Each running server describes itself, and reports how it reaches the others: that is its [View]. Package look makes views, and package
// survey gathers them. [Compose] joins the evidence into a [Picture], and [Picture.Judge] is the one place that judges it.
//
//   - The picture has every machine that any source knows: the members, the record of machines, and the endpoints.
//   - A machine is down only if no source has a sign of it. A machine that nobody has looked at is unknown, and not down.
//   - No plan starts a machine that runs, or replaces one that runs.
//   - A finding names a cause only if some machine has seen that cause.
//   - The store is well only if every machine serves or is a spare, and there is nothing but advice.
//   - The plans do not together take the data of so many voters that the others have no quorum, unless they name that loss.
//
// history.go has the rules for a restore, a rejoin and a recovery.
//
// The package does no I/O, and reads no clock.
package picture
