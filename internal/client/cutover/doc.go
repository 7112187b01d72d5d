// Package cutover makes a standby the owner of its store. It is a client of the service keelson.v1.Standby, and neither prints nor
// parses flags.
//
// The servers see to it that at most one side takes writes. This package adds what no single server knows: whether clients still use
// the source directly. It compares what the source has seen with what all servers of the standby have passed on.
//
// Invariants:
//
//   - CO1. A run calls Cutover at most once, and never in a dry run or after a refusal.
//   - CO2. Options.IgnoreClients overrides only direct clients, and servers that cannot be asked. The result still names both.
//   - CO3. The result names everything that could not be counted.
//   - CO4. The result names an owner only if a server has said so. Otherwise the outcome is Unknown.
//
// Runs may overlap. A run that was interrupted can be repeated.
package cutover
