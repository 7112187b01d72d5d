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
//   - A watcher's events are queued in order. Queuing always continues at the next revision that the watcher needs.
//   - The events of a revision are queued together.
//   - A synced watcher has all events up to Hub.rev: each event is pending (queued on the watcher's stream) or was returned by
//     Stream.Next.
//
// A watcher is cancelled if it needs a damaged value (cancel.go), or a revision from before a raise (Hub.Publish). progress.go says when a
// watcher gets progress without asking.
//
// # Concurrency
//
// Lock Hub.mu before Stream.mu. Event.encoding is held without the others. No lock is held during I/O.
package watch
