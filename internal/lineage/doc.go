// Package lineage answers one question: does that copy of a store have writes which this one lacks?
//
// Revisions cannot answer it. A store that was put back to revision 100, and has written up to 300 since, still lacks the writes of a
// backup at revision 200. So the package ranks no two histories by their revisions. It has no clock and no I/O.
//
// A store's [Lineage] is a list of generations. A snapshot, a timeline or a peer names its [Point] in such a list. [Lineage.Judge]
// compares a list with a point, and [Compare] compares two lists.
//
// # Generations
//
// A server begins a generation with a random ID before it takes its first write of a client. It does so again in each term, and after its
// database may have gone back. So the writes of one generation are one sequence, however often the store is copied.
//
// Only clients' writes count: changes of keys, users, roles, authentication and quotas. An expiry, a raise of the revision, a lease and
// the server's own entries do not. They begin no generation, so a store without clients adds nothing to its list.
//
// A list records how far its history went in each generation. A store has a point's writes if it went at least as far in that generation.
// In the example above, the backup has gone to 200 in a generation that the store has left at 100.
//
// The list is bounded. Generations are numbered, so a dropped one makes the answer [Forgotten], and never a wrong one.
//
// # Earlier releases
//
// Each batch ID is stamped with the generation. If the last batch of a log lacks the stamp, an earlier release has written it, and the
// lineage is unknown. The next batch adopts the store: it begins a new list, whose first generation stands for the whole past.
// If the answer is [Unknown], the caller falls back on the revisions, with [GuessLacks] and the other guesses.
//
// # Restores
//
// A restore keeps the list of its moment, and begins no generation. It notes the writes that the operator has given up. Those are no loss
// for that store and its successors. They remain a loss for every other store, because the restore may be a drill.
//
// Members that restore separately must get the same log, but their releases and their listings may differ. So each keeps its list in a
// file, and the first leader puts its own into the log.
//
// # Cloned memory
//
// A process that is cloned with its memory writes two sequences in one generation. The stamp also says whether a batch has a client's
// write, so a server can still notice that by comparing such a batch with its log.
//
// # Formats, version 1
//
// [Lineage.Encode] returns the binary form of a list, and [Point.String] the text form of a point. They are stored in these places:
//
//	the log                 barriers: see package mvcc
//	a restored member       the file member/lineage-v1: see Pending
//	a snapshot              the bucket keelsonLineage, which etcd ignores
//	beside a snapshot       a file whose name has the point, and whose content is the list: see destination.ReadLineage
//	a continuous backup     notes: see archive.LineageAt
//	the peer port           peerspb.State and peerspb.Side
//
// Only the log of an encrypted backup has its lineage encrypted. A Lineage never changes, so it is safe for concurrent use.
package lineage
