// Package memory is a log in memory. It keeps the contract of package drivers, except for durability.
//
// A server uses a [Datastore]. The rest is for tests, and fails on request: see [Log.Inject].
//
// A [Store] plays the database and outlives the [Log]s opened on it, each of which
// plays one server's connection. Opening a store twice makes two writers that
// compete as two servers on one Postgres do; closing a log and opening
// another one is a restart.
//
// Every read returns copies.
package memory
