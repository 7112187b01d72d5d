// Package standing answers one question: does this backup have writes that the store lacks?
//
// [Of] takes a [Reference], which describes the store, and its copies, which are snapshots and timelines. It returns a [Standing] for
// each copy. The retention, the conditions, a restore and a recovery only switch on that. The package has no clock and no I/O, and it
// knows no format of a backup.
//
// A timeline is one unbroken history in a continuous backup. Its claims say when and why it began, and its notes have what servers and
// operators have said of it since: see package archive. A drill is a restore for practice, beside a store that goes on.
//
// # How a copy is judged
//
//  1. The lineage decides if it can. Otherwise a copy is suspect if a server has seen that the store lacks it, or if its revision is
//     higher. A later raise of the store's revision does not end what a server has seen.
//  2. A copy that the store lacks is covered if a timeline has all its writes. The operator then hears only of that timeline.
//
// All callers get the same answer, unless they know less. One that does not know the store's timeline or its cluster ID must judge by
// revisions where the others need not: see the fields of Reference.
package standing
