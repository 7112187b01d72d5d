// Package standing answers one question: does this backup have writes that the store lacks?
//
// [Of] takes a store and its copies, which are snapshots and timelines. It returns a [Standing] for each copy. The retention, the
// conditions, a restore and a recovery only switch on that. They disagree only as far as SG2 and SG6 say.
// The package has no clock and no I/O, and it knows no format of a backup.
//
// A timeline is one unbroken history in a continuous backup. Its claims say when and why it began, and its notes have what servers and
// operators have said of it since: see package archive. A drill is a restore for practice, beside a store that goes on.
//
// # Rules
//
//	SG1  The lineage decides if it can. Otherwise a copy is suspect if a server has seen that the store lacks it, or if its revision is
//	     higher. A later raise of the store's revision does not end what a server has seen.
//	SG2  A server begins a timeline only if its log continues no other. So without a lineage, every other timeline is suspect until a
//	     note or a claim explains it. A store that has no timeline is compared by revisions.
//	SG3  A copy that the store lacks is covered if a timeline has all its writes. That timeline then answers for both.
//	SG4  An accepted copy covers no other. It may expire first. And the store may still have had the other's writes when the operator
//	     accepted the loss, as with a drill.
//	SG5  A snapshot of another cluster counts only if it is of a relative, because a restore may change the cluster's ID. The relative
//	     may be a clone that goes on. So one accepted snapshot of that clone stands for all its others, in spite of SG4.
//	SG6  A reader of a continuous backup does not know the cluster's ID. To that reader, the snapshot of an unrelated store may be
//	     that of a successor. SG1 judges it as if it had no lineage. That reader cannot tell a clone either, so it asks about each one.
package standing
