// Package cutover makes a standby the owner of its store. It is a client of the service keelson.v1.Standby, and neither prints nor
// parses flags.
//
// The servers see to it that at most one side takes writes. This package adds what no single server knows: whether all servers are fit
// to take over, and whether clients still use the source directly. It compares what the source has seen with what all servers of the
// standby have passed on.
//
// Invariants:
//
//   - CO1. A run calls Cutover at most once, and never in a dry run or after a refusal.
//   - CO2. Options.IgnoreClients overrides only direct clients, and servers that cannot be asked. The result still names both.
//   - CO3. The result names everything that could not be counted.
//   - CO4. The result names an owner only if a server has said so. Otherwise the outcome is Unknown.
//   - CO5. A condition of any server refuses the cutover, unless it is advice or is listed as tolerated. So does a backup without evidence.
//   - CO6. A setting by which any server would treat clients worse than the source refuses the cutover. The result names the settings
//     that could not be compared. Options.AcceptLoss skips CO5 and CO6, because the source serves nobody then.
//
// Runs may overlap. A run that was interrupted can be repeated.
package cutover
