// Package bugreport implements the service keelson.v1.BugReport: the versions, flags, metrics and profiles of one server.
// It must not know the store, and costs nothing between calls. The server's interceptor admits only root.
//
// Invariants:
//
//   - It reads no value, no environment, no command line and no file. Its stack traces have no arguments.
//   - Secrets are removed from the flags before these leave the server.
//   - Only a server that owns its process gives profiles. A hosted store gives only the metrics that its clients can read anyway.
//   - A file that is left out is sent with the reason.
//
// Calls may be concurrent. They take turns for the profiles.
package bugreport
