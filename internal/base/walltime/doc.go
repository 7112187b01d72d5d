// Package walltime interprets stored readings of a wall clock that may have been wrong. A board without a battery begins each boot in
// 1970, or at the last time that it has saved, and its clock may be corrected later. Clocks also differ between servers.
//
// The package knows nothing of logs or backups, and reads no clock. All times are Unix milliseconds.
//
// # Invariants
//
//   - A reading of a clock that was never set says nothing about the date.
//   - A time stands for a place in a sequence of batches only if their times leave no doubt. Otherwise the caller gets the candidates.
//
// A Search is not safe for concurrent use.
package walltime
