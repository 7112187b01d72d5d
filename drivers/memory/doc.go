// Package memory is a log in memory. It keeps the contract of package drivers, except for durability.
//
// A server uses a [Datastore]. The other types are for tests, which can inject faults with [Log.Inject], and damage entries
// with [Store.Damage].
//
// A [Store] acts as the database, and each [Log] as one server's connection to it. Two logs on one store compete like two
// servers on one Postgres. To simulate a restart, close a log and open another one.
//
// Every read returns copies.
package memory
