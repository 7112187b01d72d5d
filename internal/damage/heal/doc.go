// Package heal mends the damaged values of a running store from a backup, and reports what remains as the condition damaged_value.
//
// A [Healer] runs in the server, and reads the server's continuous backup. [Supply] does the same from a client, for a backup that the
// server cannot read. The package knows no SQL and no flags, and opens no bucket itself.
//
//	HE1  A value is taken only if it matches the stored checksum of its entry. So a backup of another history does no harm.
//	     Healing makes no revision, and needs no leader.
//	HE2  The condition holds while the store knows of a damaged value that is not compacted, or of any other damage.
//	HE3  The damaged positions are noted outside of the log. The note is only a hint: a server that starts reads those entries again.
//	HE4  Without damage, a Healer reads that note once, and then sleeps without a timer.
//	HE5  One search runs at a time. It opens at most maxOpens moments, one after another, and builds no index. A search that leaves
//	     damage is repeated ever more rarely. Reads cause a search only for new damage, and wait for it at most readPatience.
//	HE6  The remedy gives up a value only if neither a backup nor an absent member may still have it.
//
// All methods of a Healer are safe for concurrent use.
package heal
