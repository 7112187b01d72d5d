// Package archive is the format of a continuous backup, and reads it. Package ship writes it. DESIGN.md describes the objects.
//
// A place, which is a directory or a bucket, holds stores. A store has timelines. A timeline has bases, which are the live state at one
// end of the log, and log objects, which lead from one end of the log to a later one. [List] builds a [Catalog] from the names and notes.
// [StoreBackup.Open] turns one moment into a [View].
//
// # Invariants
//
//   - An object never changes. Its name has a random tag, so two writers never use the same name.
//   - A log object continues another one, or a base, only if position and batch ID are equal. A span is a complete base with the
//     chain of log objects after it. Every moment of a span is whole, which means that it can be restored. No other moment is.
//   - A reader checks each byte that it uses: the table against its checksum and the object's name, and each block against the table.
//     So a View is the store at its moment, or reading it fails. It never has a hole.
//   - No clock decides what is newest. Claims order the timelines, and positions order the objects of one timeline.
//   - A reader never takes an older moment for the newest without saying so. If objects prove that a timeline went on after its last
//     whole moment, the reader fails and names that moment.
//   - Names, tables and notes are not encrypted. So listing, merging and removing need no key.
//   - The writes of a timeline are buried until the store has them, or an operator has accepted their loss. The place alone
//     decides that, so every server and every reader agree, also after a restart. See package standing.
//   - A time stands for a moment only if the server's clock leaves no doubt. Otherwise the reader fails, and names the candidates.
//
// # Concurrency
//
// A View is safe for concurrent use. The other types are not.
package archive
