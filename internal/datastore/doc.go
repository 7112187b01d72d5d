// Package datastore finds and opens the log that a server's options name: a data directory, or a database.
//
// It knows the IDs that a new store gets. It must not know a running server. So the commands that work on a stopped store need only
// this package and datadir.
package datastore
