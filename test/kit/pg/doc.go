// Package pg runs real PostgreSQL servers for tests and benchmarks, injects faults, and cleans up afterwards.
// It knows nothing about the stored data.
//
// The package needs Linux and PostgreSQL 15 or later, which `make postgres` installs. The package guarantees:
//
//  1. Any number of servers can run at once. Each keeps its own directory and port of 127.0.0.1 until Close.
//  2. When the parent process exits or is killed, the servers exit, even if paused. Their directories are removed.
//  3. Signals reach only the intended server. Its processes are found by their working directory (the data directory), not by name.
//  4. All output of a server goes to one file. Each start appends to that file.
//
// # Users
//
// Normally the programs run as the current user. But Postgres refuses to run as root. So under root they run as the user "postgres",
// or as "nobody" if that user does not exist. The user that runs the programs also owns the directories.
// The database superuser is "postgres". Its password contains a character that URLs must escape.
//
// # Speed
//
// initdb takes a second, so each test process runs it once to create a template. Every server starts as a copy of the template.
// Servers therefore share the system identifier, the password and the TLS keys.
//
// # Concurrency
//
// Only one goroutine at a time may start, stop or pause a server. All other methods are safe for concurrent use.
package pg
