// Package cutover makes a standby the owner of its store. It is a client of the service keelson.v1.Standby, and neither prints nor
// parses flags.
//
// The servers see to it that at most one side takes writes. This package adds what no single server knows: whether all servers are fit
// to take over, and whether clients still use the source directly. It compares what the source has seen with what all servers of the
// standby have passed on.
//
// A run calls Cutover at most once, and never in a dry run or after a refusal. Its result names everything that it could not count or
// compare, and all that Options.IgnoreClients has overridden. It names an owner only if a server has said so.
//
// Runs may overlap. A run that was interrupted can be repeated.
package cutover
