// Package reclaim frees the space of a running store: it compacts, defragments, and disarms the alarm NOSPACE. It is a client of the
// store, and uses only calls that released servers have. It neither prints nor parses flags.
//
// Invariants:
//
//   - It changes no key. That includes compact_rev_key: kube-apiserver's compactor goes on after a compaction by somebody else.
//   - It compacts the last five minutes only for Options.UpTo, or while a condition remains that this may end. The result then says so.
//   - It defragments one database at a time, and a shared one through one server.
//   - It disarms only NOSPACE, and only if each voter that answers has room. It leaves a member with the alarm CORRUPT alone.
//   - A result has no problem only if all members have answered, and a new measurement shows no condition of space.
//   - It lets the continuous backup upload what a compaction would take from it. If it cannot, the result says so.
//
// Runs may overlap with each other and with other compactors. A run that was interrupted can be repeated.
package reclaim
