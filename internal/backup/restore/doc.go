// Package restore makes a store from a past state. Target.Restore is the one flow for the commands, for --restore-if-empty and
// for the host. Adopt converts the data directory of an etcd in its place. Replace also sets an existing store aside.
//
// A restore writes the store to a temporary place, reads it back, and moves it into place atomically: see datastore.Draft. So a failed
// or killed restore leaves no store. If two restores to the same place overlap, one is refused. Writing needs memory for two batches.
// Verifying needs memory for the index, as a server does.
//
// A state that is a file in etcd's format is copied row by row (file.go). Of any other state the live keys are copied (live.go).
package restore
