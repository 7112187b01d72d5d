// Package crash repeatedly kills a server under load. After each restart it checks all of the server's earlier responses.
//
// The server is a process that takes etcd's flags, so the tests can be validated against etcd (-server=etcd). The load consists of
// writes, reads, leases, compactions and defragmentations. Watchers record the history, and a ledger records the requests
// and responses. After each kill the test compares the history with the ledger:
//
//   - Revisions rise by one and are never reused.
//   - An acknowledged change appears exactly once, at the revision of its response.
//   - An unacknowledged change appears once and completely, or not at all.
//   - The only unrequested changes are lease expiries, and no lease expires early.
//   - Every read matches the history at the revision of its response.
//   - A resumed watcher sees each event once and in order. A new watcher that replays the history sees the same events.
//
// The ledger's checks depend only on their input. TestLedger shows that they detect each kind of violation.
//
// TestDamage damages the files of stopped and killed servers, and checks that no answer is wrong.
package crash
