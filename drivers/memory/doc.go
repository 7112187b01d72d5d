// Package memory is a log in memory. It keeps the contract of package drivers, except for durability.
//
// A server uses a [Datastore]. The other types are for tests, which can inject faults with [Log.Inject], and damage entries
// with [Database.Damage].
//
// A [Database] acts as a database server, and each [Log] as one server's connection to it. Two logs on one database compete like two
// servers on one Postgres. To simulate a restart, close a log and open another one.
//
// Every read returns copies.
package memory
