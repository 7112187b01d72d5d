// Package datastore finds and opens the log that a server's options name: a data directory, or a database.
//
// It knows the IDs that a new store gets. It must not know a running server. So the commands that work on a stopped store need only
// this package and datadir.
//
// The database is Postgres, and only this package and those for kine import its driver.
// The others ask a [Schema], which is the place of one store in the database.
//
// A store that is made from other data begins as a [Draft].
package datastore
