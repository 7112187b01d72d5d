// Package history runs concurrent clients on a few keys and records their requests and answers.
// It then checks that a single order of all changes explains every answer.
//
// The check does not have to search for that order, because a watch from revision 1 shows it. The rules are:
//
//   - Revisions rise by one. A key's create_revision and version follow from its earlier values.
//   - The events at an answered write's revision are exactly the changes that the write made. No two writes share a revision.
//   - Every answer follows from the state at its header's revision. A write's answer follows from the state just before.
//   - If request B began after A ended, B's revision is at least A's, and higher if B changed something.
//     Only serializable reads may return older data.
//   - Every revision comes from an answered write, an unanswered request, or a lease revocation.
//     Each request creates at most one revision.
//   - A revoked lease has no keys.
//   - All watchers see the same events in the same order, once each, with correct previous values.
//     A revision is never split. A progress notification for a revision never arrives before the events up to that revision.
//   - A request fails with "lease not found" only if the lease may have been revoked or never granted.
//     A request fails with "compacted" only if its revision may have been compacted.
//
// A request is unanswered if its outcome is unknown, for example after a broken connection. Such a request may take effect at any
// time before the server has restarted and is ready. Every other result counts as an answer.
// If the answer is an error, the request must have changed nothing.
//
// [Check] depends only on the recording. [Recorder], [Load] and [View] are safe for concurrent use where their comments say so.
// A client's requests depend only on its seed and on the answers it got. The interleaving of clients is not deterministic.
package history
