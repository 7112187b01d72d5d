// Package lineage answers one question: does that copy of a store have writes which this one lacks?
//
// A store's [Lineage] is a list of generations. A generation is a stretch of clients' writes that cannot have gone back in between.
// A snapshot, a timeline or a peer names its [Point] in such a list. [Lineage.Judge] compares a list with a point, and [Compare] two
// lists. The package has no clock and no I/O, and it ranks no two histories by their revisions.
//
// # Rules
//
//	LI1  A server begins a generation with a random ID before it takes its first write of a client. It does so again in each term, and
//	     after its database may have gone back. So the writes of one generation are one sequence, however often the store is copied.
//	LI2  Only clients' writes count: changes of keys, users, roles, authentication and quotas. An expiry, a raise of the revision, a lease
//	     and the server's own entries do not. They begin no generation, so a store without clients adds nothing to its list.
//	LI3  A list records how far its history went in each generation. A store has a point's writes if it went as far in that generation.
//	LI4  The list is bounded. It drops the generation that is smallest beside all later ones, and never the first or the last.
//	     Generations are numbered, so a dropped one makes the answer Forgotten, and never a wrong one.
//	LI5  Each batch ID is stamped with the generation. If the last batch of a log lacks the stamp, an earlier release has written it,
//	     and the lineage is unknown. The next batch adopts the store: it begins a new list, whose first generation stands for the past.
//	LI6  A restore keeps the list of its moment, and begins no generation. It notes the writes that the operator has given up. Those are
//	     no loss for that store and its successors. They remain one for every other store, because the restore may be a drill.
//	     Members that restore separately must get the same log, but their releases and their listings may differ. So each keeps
//	     its list in a file, and the first leader puts its own into the log.
//	LI7  If the answer is Unknown, the caller falls back on guess.go.
//
// A process that is cloned with its memory breaks LI1. The stamp also says whether a batch has a client's write, so a server can still
// notice that by comparing such a batch with its log.
//
// # Formats, version 1
//
// codec.go has the binary form of a list, and the text form of a point. They are stored in these places:
//
//	the log                 barriers: see sqllog/mvcc/lineage.go
//	a restored member       the file member/lineage-v1: see pending.go
//	a snapshot              the bucket keelsonLineage, which etcd ignores
//	beside a snapshot       a file whose name has the point, and whose content is the list: see backup/point.go
//	a continuous backup     notes: see internal/backup/archive/lineage.go
//	the peer port           peerspb.State and peerspb.Side
//
// Only the log of an encrypted backup has its lineage encrypted. A Lineage never changes, so it is safe for concurrent use.
package lineage
