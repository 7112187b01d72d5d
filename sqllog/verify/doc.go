// Package verify checks a whole log for consistency. Operators run it as keelson check, and tests run it on the logs they wrote.
//
// A check reads the log twice. The first pass loads the index as a server does. The second pass also reads the values, and rebuilds
// the state with independent code. The two results are then compared.
//
// # Rules
//
// Each finding names one of the rules below, or the rule "storage". That rule stands for the driver's own check of pages, rows and whole
// batches (invariant I5 in sqllog/DESIGN.md).
//
// The rules check the invariants with the same numbers in sqllog/DESIGN.md.
//
//	I1  Positions ascend, without a gap above the highest scrubbed (deleted) position. The last entry is at Bounds.End.
//	I2  Main revisions rise by 1. They may skip numbers at a KindMarker entry, and at or below the compact revision (scrubs leave gaps).
//	I3  Sub-revisions count from 0 within a main revision. At or below the compact revision they may skip numbers too.
//	I4  create_revision and version are consistent with the key's previous version. Only existing keys are deleted.
//	I6  The index that a server loads has the same keys, versions and revisions as the log.
//	I7  The value of every live key exists and has the recorded length. No value is damaged. Compact revisions rise.
//	I8  Keys are attached to leases that exist, and leases list the keys attached to them.
//	I11 Auth revisions never decrease. The index is at the newest one, and has the same users and roles as the log. A user's roles are
//	    sorted and unique. Each of them, except root, must exist.
//	I12 A removed member has no later entry. The index has the same members as the log, all of one cluster. There is at most one
//	    founder (the cluster's first member) and at least one voter. No two members share a peer URL.
//
// The package knows only drivers.Log and the meaning of entries, and never writes. A Walk uses one goroutine, and stops where the
// log ended when the walk began. Several walks may run on one log, even while a server uses that log.
package verify
