// Package migrate copies a store between etcd, Keelson and kine, running or stopped.
//
// # One intermediate format
//
// Every source is first read as an etcd database file ([etcdfile]). This is etcd's own file, or a temporary file made from a
// running server, a Keelson log or kine's table. The file holds the retained history, leases, alarms, users and roles. With this one
// format in the middle, n kinds of stores need only n readers and n writers.
//
// Before writing, Run examines the file to find the data that the target cannot keep. Afterwards Run compares the target with the file.
//
// # Targets
//
// A target appears only when it is complete. Files and directories are written under a temporary name. Tables are written in a
// transaction or under a temporary name. A Keelson store is written by package restore, as a datastore.Draft.
// Existing data are never overwritten. These rules do not apply if the target is a running server.
// Such a server receives ordinary writes, at new revisions. It must be empty unless Options.Merge is set.
//
// # Proof
//
// As its last step, Run reads the target back and compares its hash with the source's. If the target preserves revisions, the hash covers
// the whole intermediate file. Otherwise the hash covers the data that the target can hold. A conversion from or to kine gets a second,
// independent check: clients must see the same events in the source and in the target.
//
// # kine
//
// kine (see package kinetable) has a row for each change, and the row's id is its revision. kineconv.Converter and toKine describe the
// two conversions.
//
// The package does not log or print. A migration runs in one goroutine. A second goroutine renews the leases of a running target.
package migrate
