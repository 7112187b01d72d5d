// Package process runs a server as its flags say. It opens the log, gives it to a store, and serves that store: it has the sockets,
// TLS, HTTP, the scheduled backups and the tuning of memory.
//
// Each role has a type, in the file of its name. Read process.go first.
//
//   - Process is a server with data and sockets of its own.
//   - Past serves a log that it is given, for "keelson at".
//   - Hosting has what the stores of "keelson host" share, and HostedStore is one of those stores.
//
// A starter carries out the steps of package start, until the store is loaded. An assembly builds the store for a role, and does not
// know for which. assembly_features.go lists what it attaches to the store. A standalone adds sockets to it.
//
// Only this wiring sees config.Options. settings.go and restorer.go translate the flags for the parts, such as front, probeServer,
// scheduledBackups and restoreIfEmpty. No part refers to a role.
package process
