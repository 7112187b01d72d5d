// Package witness keeps the records by which the two members of a pair decide who goes on alone. drivers/raft/PAIR.md has the rules.
// The package must not know Raft, or the flags.
//
// # Format, version 1
//
// A record is a line of JSON under the name witness-v1/CLUSTER/PACT/NUMBER. CLUSTER is 16 hex digits. The objects
// witness-v1/probe and witness-v1/races/ID serve only to test the place. Nothing is ever changed or removed.
// A record's field "order" has a version of its own. Release 0.5 ignores the field, and this release ignores a version that it does not know.
// backup/dir_create.go says how an object lies in a directory.
package witness
