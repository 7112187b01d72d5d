// Package watch delivers the events of each commit to watchers. [Hub] is the only publisher of events.
// The comment at the top of hub.go explains the pipeline and its terms.
//
// # Guarantees
//
// The guarantees are etcd's (https://etcd.io/docs/latest/learning/api_guarantees/#watch-apis):
//   - Ordered, unique and reliable: a watcher gets each of its events exactly once, in order of revision and sub-revision.
//   - Atomic: the events of a revision come in one response, unless the client asked for fragments, or is known to join them.
//     Fragments are marked as such.
//   - Resumable: a watch can start at any revision that is not compacted.
//   - Bookmarkable: a progress response at revision r is sent only after all events up to r.
//
// # Invariants
//
//	WA1  A watcher's events are queued in order. Queuing always continues at the next revision that the watcher needs.
//	WA2  A synced watcher has all events up to Hub.rev: each event is pending (queued on the watcher's stream)
//	     or was returned by Stream.Next.
//	WA3  Hub.rev advances to a revision only after all events up to that revision are pending. So a goroutine that
//	     loads Hub.rev and then drains a stream has all events up to that revision, for every synced watcher.
//	WA4  The events of a revision are queued together.
//	WA5  A catch-up queues no event above Hub.rev. The store's index may be ahead, with a change of rights that
//	     Hub.Restrict has not seen yet.
//	WA6  A watcher that needs a damaged value gets no event of that revision or a later one, and is cancelled.
//	     Other watchers go on.
//	WA7  A raise of the revision that also compacts cancels every watcher that needs an earlier revision, even a synced one.
//	     Its client may hold state that the store has lost.
//	WA8  A stream is eager for 110 ms after each progress request. If a revision is published while it is eager, each watcher
//	     that it had at the request learns of that revision or a later one, by an event or by progress, if Request.Progress
//	     is set. No further request or commit is needed for that. Without it, a watcher gets only the responses to requests.
//	WA9  A hub sends at most about 1,000 such notifications a second, and the streams take turns. A stream that asks
//	     rarely also gets a pause before each. These limits delay a notification, or merge it with a later one.
//	     A hub without an eager stream does no work for WA8.
//
// # Concurrency
//
// Lock Hub.mu before Stream.mu. Event.encoding is held without the others. No lock is held during I/O.
package watch
