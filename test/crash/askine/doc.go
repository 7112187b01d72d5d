// Package askine tests "keelson kine" on SQLite against kills and power cuts, with the real kine for the way back.
//
// A step is one change of kine's file or of the store beside it, such as a takeover or a clean stop. The test first runs a step to its
// end, counts the system calls that change files, and then causes the fault. It repeats the step for some of those calls: a seccomp
// filter holds the process just before the call, and the fault comes then. After each fault these rules hold:
//
//  1. Keelson starts without an operator, and has every acknowledged write.
//  2. A store is set aside only if the step is meant to do that. That store keeps all its data.
//  3. If kine starts on the file, it has every acknowledged write. Keelson then takes over what kine writes.
//     Until the first takeover has made a store, kine does start, and can write.
//  4. After one start and stop of Keelson, kine starts on the file.
//  5. Keelson uses no revision twice, also after a restore or a reset.
//
// TestKills needs Linux 5.5. TestPowerCuts also needs what package device needs. The flag -faults=0 tries every call.
package askine
