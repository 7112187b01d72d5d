// Package postgres stores a log in a PostgreSQL database. Several servers may have the log open at once.
//
// The package knows nothing of etcd. Package drivers defines the contract, and DESIGN.md explains the design.
//
// # Writes
//
// A transaction appends only while it holds the lock on the head row, the only row of the table "head". Once the lock is held,
// a separate statement must verify that the log ends where the append expects. So two servers never append at the same end.
//
// One transaction inserts all rows of a batch. Only the last row has the batch columns set. Rows of an incomplete batch are
// uncommitted, so other transactions cannot see them.
//
// Every write sets synchronous_commit. It also sets client_min_messages, so that the database sends warnings. If the database warns
// that a standby did not confirm the commit, the write's outcome is unknown. The driver never cancels a write.
//
// # The fence
//
// A write without a response may still be on its way. The driver must not report it as missing from the log, and let it commit afterwards.
// So every write checks the fence, a counter in the head row. When the outcome of a write is unknown, the driver durably increments the
// fence (Log.resolve). If that write reaches the database later, it fails the check. So after the increment, the write is either in the
// log or never will be.
//
// # Reads and damage
//
// Every read proves in the same statement that it runs on the primary, and every statement asks a pooler for the primary. Otherwise a read
// could miss acknowledged writes. So all SQL passes through package pgclient. Only a log that is open for inspection may read a standby,
// if its connection began there.
//
// A scrub deletes rows, raises the scrub mark and changes the ledger in one transaction. A reader reports damage only if it has read
// the rows, the head row and the ledger from one snapshot. So it never mistakes a scrub for damage.
//
// Every row above the head row's position "unchecked" has checksums, and the head row has a checksum of its own. A checksum that
// exists is always checked. upgrade.go migrates the logs of releases that wrote none.
//
// # Poolers
//
// The driver needs no session state, so it works behind a pooler in transaction mode. Every database call is one transaction that
// applies its own settings. To detect a pooler, the driver sends a notification to itself. If the notification arrives, the sessions
// are private: no pooler shares them. Only then does the driver use LISTEN and prepared statements.
// A statement's name is derived from its SQL text, so one name always means the same statement.
//
// # Logs that share a Database
//
// Many logs can share the connections of one [Database]. These rules keep one log from delaying or failing the others. SHARING.md
// explains them.
//
//   - Such a log has the tables, the channel and the list of servers of any other log. So a plain server can serve it at the same time.
//   - Every use of a connection has a place in a lane. Each lane has a connection that no other lane can take, and a log has at most two
//     places in a lane. A call that holds a place never waits for another place in that lane.
//   - A write waits only briefly for a lock, unless it is in a lane for slow work. The probe that frees locks has its own lane.
//   - A transaction for several logs leaves out a log whose statement fails or waits for a lock. Only that log gets the error.
//   - The shared poll and the notifications only tell a log when to read. ReadIndex always asks the database.
//   - A session has a bounded number of prepared statements, and a Load keeps its snapshot for a bounded time.
//
// # Concurrency
//
// The rules of package drivers apply. At most [Options.Connections] connections are open. Appends and Hold use one, and all
// callers of ReadIndex share another. Two are reserved for housekeeping, and one for LISTEN. Values, Scan and Follow share
// the rest, and always get at least one. ReadIndex borrows the others while they are free, if the database is far away.
//
// Log.Run sends and receives notifications of appends, and polls the log's end. Without Run,
// the log notices other servers' appends only during a read.
package postgres
