// Package datastore finds and opens the log that a server's options name: a data directory, or a database.
//
// It knows the names of the files in a data directory, and the IDs that a new one gets. It must not know a running server. So the
// commands that work on a stopped store need only this package.
package datastore
