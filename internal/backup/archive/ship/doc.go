// Package ship keeps the continuous backup of a running store. Package archive defines the objects.
//
// A [Shipper] has two goroutines. The uploader (upload.go, resume.go) sends the log. The keeper (keep.go) lists the place now and then,
// and takes bases, merges and removes. Every server of a store runs both, but only the server in charge writes. The others only
// list, to learn which entries they must keep for the case that they take over.
//
// # Invariants
//
//	SH1  The store never waits for the place. The Shipper reads the log like any reader, and holds back nothing but the scrubber.
//	SH2  A log object is uploaded only if the log continues from the end of a span, by position and batch ID. Otherwise a new timeline
//	     begins: first its claim, then a complete base, then log objects.
//	SH3  The Shipper remembers nothing between runs, and needs no lock. It sends a failed upload again a few times. After any other doubt
//	     it lists the place again. Two servers that upload the same history at once only make duplicates.
//	SH4  A server that finds a higher claim with another history writes a higher claim itself, and warns. So two such servers both warn,
//	     and the one that runs longer has the newest timeline. A server that starts on an older timeline warns too.
//	SH5  An object is removed only if what replaces it was read back. A base goes before the log objects that follow it. The newest
//	     span always keeps a base and the chain after it. Objects of other stores are never removed.
//	SH6  No object is uploaded while clients change nothing. Entries that only keep the server's own books wait for the next change.
//	SH7  On a shared log, another server may upload and scrub at any time. So a scrub past the end of the backup is a gap only if a later
//	     listing still shows that end, or if this server's own store has given the log up.
//	SH8  A server compares every loose end of its timeline with its log, before it merges or removes anything. If one is of another
//	     history, it notes the fork and begins a timeline. So does the other clone.
//	SH9  Nothing is removed of a timeline with buried writes. Another server's timeline stays for as long as that server has noted.
//	     A restore that may have been a drill does not end that protection.
//	SH10 A server without a recipient uploads nothing to a backup that was encrypted, unless the operator has allowed that.
//	SH11 A shorter retention counts in the server's own timeline only after a few listings. A clone with the longer one notes that again
//	     meanwhile, and the server then removes nothing of the timeline.
//	SH12 While the store has room, a server that is not in charge keeps the log after the last end that it has seen, even if the uploads
//	     have stopped. If every such end is scrubbed or has diverged, and the backup stands still, it keeps nothing: the leader may have
//	     another place. Damage does not release the log, because it may be healed.
//	SH13 A note with the lineage precedes each object whose end the last such note does not explain. A note that a listing lacks is
//	     written again.
//	SH14 A removal may take effect at any later time, whatever it has returned. So it is sent only for an object that no server will come
//	     to rely on: one that is replaced or expired, one that is proven bad, or a part of a base that its writer has left unfinished.
//	     A base or a merged object whose read-back has merely failed stays.
//	SH15 So a listed base may be bad. A server reads it back before it sends the first log object after it, and before it removes anything
//	     for it. If the newest base is bad, the server takes another.
//	SH16 A server claims no timeline before its store has been compared with the newer ones, and raised if it has gone back. So a timeline
//	     that the log continues stands for all older ones at the next start.
//	SH17 The server in charge writes an archive.Mark when the members change, and whenever it has uploaded nothing for a while. So the
//	     place never stands still for Mark.Quiet while the store runs, and no empty server takes the store for lost.
package ship
