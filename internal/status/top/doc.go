// Package top finds out what fills a store and who writes to it, for "keelson top". It asks all servers, adds up their
// answers, and builds a Report. The table, the JSON, the live view and the HTML page all show that one value.
// Stores does the like for the stores of a "keelson host".
//
// The package is a client. It knows no storage and no flags, and sees only what the user may read.
//
// Invariants:
//
//  1. Nothing is counted twice, however many endpoints lead to one server.
//  2. A report names each server whose counts it lacks.
//  3. A report holds no value of any key.
//  4. Text from outside is a Name, and reaches the output only through Name.String.
//
// A Report is not changed after it is returned, so goroutines may share it.
package top
