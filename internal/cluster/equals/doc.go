// Package equals connects a server with the other servers on a shared log. It gives the server its member ID, notices when the link to
// the database is lost, and frees space for a client that asks any of the servers. An in-memory server is such a group of one.
//
// The servers never call each other. They learn of each other through the log's roster.
package equals
