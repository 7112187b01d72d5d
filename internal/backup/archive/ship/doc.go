// Package ship keeps the continuous backup of a running store. Package archive defines the objects.
//
// A [Shipper] has three goroutines. The uploader sends the log. The keeper does the upkeep in rounds: it lists the place, takes bases,
// merges small objects and removes old ones. The third one writes the mark that shows that the store runs. Every server of a store runs
// them, but only the server in charge writes. The others only list, to learn which entries they must keep in case they take over.
//
// The store never waits for the place. The Shipper reads the log like any other reader, and holds back only the scrubber.
//
// The Shipper remembers nothing between runs, and takes no lock in the place. It sends a failed upload again a few times. After any
// other doubt it lists the place again. Two servers that upload the same history at once only make duplicates.
//
// # What is uploaded
//
//   - A log object is uploaded only if the log continues from the end of a span, by position and batch ID. Otherwise a new timeline
//     begins: first its claim, then a complete base, then log objects.
//   - No object is uploaded while clients change nothing. The server's own entries wait for the next change.
//   - A server that finds a higher claim with another history writes a higher claim itself, and warns. So two clones both warn, and the
//     one that runs longer has the newest timeline. A server that starts on an older timeline warns too.
//
// # What is removed
//
// All removals of the keeper go through the type remover. The uploader and a merge also remove an object of their own that has failed.
//
//   - An object is removed only if its replacement was read back. A base goes before the log objects that follow it. The newest span
//     always keeps a base and the chain after it. Objects of other stores are never removed.
//   - A removal may take effect at any later time, even if the request has failed. So it is sent only for an object that no server will
//     come to rely on. Such an object is replaced, expired, proven bad, or part of a base that its writer has left unfinished.
//   - A base or a merged object whose read-back has merely failed therefore stays, and a listed base may be bad. A server reads a base
//     back before it sends the first log object after it, and before it removes anything that the base replaces.
//   - Nothing is removed of a timeline with buried writes, which are writes that the store lacks and that no operator has given up.
//   - The timeline of another server stays for as long as that server has asked for in its notes.
//   - Only time that has provably passed makes an object old. See the type clock.
package ship
