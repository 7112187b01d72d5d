// Package simdb stands in for Postgres and its driver. A DB is one database in memory, and a Log is one server's driver. Each call is a
// round trip on a connection that the caller provides. So a network that cuts, delays and resets connections causes late commits,
// unknown outcomes and stalled lock holders by itself.
//
// drivertest holds this package and drivers/postgres to the same contract. They also share these rules, which drivers/postgres/DESIGN.md
// and FAILURES.md explain:
//
//   - Appends, scrubs and turns take one lock. A session that holds it and stays idle is ended after two seconds.
//   - A write whose response is lost is unknown to its Log. The next ReadIndex fences it off, so it cannot land afterwards.
//   - A notification only tells a Log when to read. Without notifications the Log polls.
//   - A failover begins a new timeline, and empties the list of servers. A Log learns of it from a new connection, Load or ScrubIn.
//   - Scrubbed rows keep their room until a vacuum. Only a rewrite makes the table smaller, and all reads and writes wait for it.
//
// A Log has no cache, no batches in flight, no checksums and no schema. All methods are safe for concurrent use.
package simdb
