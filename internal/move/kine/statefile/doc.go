// Package statefile decides what kine's SQLite file means for the store beside it. [Decide] is the one place for that question: a start,
// each update of the file, and the commands accept and drop all act on its answer. The package has no I/O and no clock.
//
// # Stamps
//
// Each update of the file writes a [Stamp] into it, and then into the store's [Record]. The ID of a stamp is chosen when a store begins
// to keep a file. The serial number counts the updates. The file also has its point in the store's lineage.
//
// # Rules
//
//   - The record is never ahead of the file, not even after a power cut. So a file that is behind the record is a copy that was put back.
//   - A store gives way to the file only if it has kept that file current in this place. The store is set aside, and never deleted.
//   - A file with writes that the store lacks is never overwritten. It wins, or it is set aside, or the start is refused.
//   - Where two histories lead to the same facts, and each needs the other side's data, the start is refused.
//   - A file without the keys, such as one that 0.5 has sealed, restores nothing. A copy of one is refused.
//   - A stamp does not show that the file is the store's own, because a copy has it too. An overwritten file never hides a restore.
//
// A directory that was copied while its server ran has a file and a store from different moments. If the file is older, the copy restores
// the file's moment, as any copy of the file does. If the store is older, the start is refused.
//
// The scripts in testdata tell the stories, and TestRules checks the rules for all facts.
package statefile
