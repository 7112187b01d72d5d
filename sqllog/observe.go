package sqllog

import (
	"time"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// An Observer is told what happens in a store (see Options.Observers).
//
//   - Each update goes to every observer, in the order of Options.Observers. An observer returns before the next one is called.
//   - Each move of the index to a later end of the log is reported once and in order, as Committed or as Reloaded. Readers already
//     see the new index, but this server has not answered the commit's requests yet. Open reports nothing.
//   - The commit loop makes the calls, so an observer must not block or wait for the store. The exception is Diverged: Prune may
//     report it too, at the same time as another update.
//   - Later versions may add kinds and fields. An observer must ignore the kinds that it does not know.
//
// A batch of this server is reported as Appended, Committed and Applied, in that order. A batch without entries is only Applied.
// Appended is left out if the store had to search the log to learn that the append succeeded.
type Observer func(Update)

// UpdateKind says what an Update reports.
type UpdateKind int

// The kinds of updates. The last three are meant for metrics.
const (
	// Committed: the index has applied one or more batches, of this server or of others.
	Committed UpdateKind = iota + 1
	// Reloaded: the store has loaded the log again, because entries were scrubbed or damaged before this server read them. The commits between the
	// old index and the new one are not reported. Anything may have changed, so AuthAt, Members, Alarms, Standby and Compacted are all set.
	Reloaded
	// Diverged: the log has lost or replaced entries that this server has served. It is reported once.
	Diverged
	// Appended: this server has appended a batch. Took is the duration of the append.
	Appended
	// Applied: the requests of a batch have their final results. Took covers evaluating and publishing, but not the append.
	Applied
	// Pruned: Prune has finished one step on the index. Took is how long the step blocked commits.
	Pruned
)

// Update describes one thing that happened in a store. A field is zero unless its comment names the update's kind. An observer must
// not modify what the fields refer to.
type Update struct {
	Kind UpdateKind

	// Index is the new index (Committed, Reloaded).
	Index *mvcc.Index
	// Events are the changes of keys, in revision order (Committed).
	Events []*mvcc.Event
	// Leases are the IDs of the leases that were granted, checkpointed or revoked (Committed).
	Leases []int64
	// AuthAt is the revision of the first change of users, roles or authentication, or 0 (Committed, Reloaded). Such a change may take
	// away a watcher's right to see later events, so handle it before Events.
	AuthAt int64
	// Watchable is set if the commit concerns watchers: it has Events or AuthAt, or it raised the revision (Committed).
	Watchable bool
	// Members is set if the cluster's members changed, and Alarms if an alarm was raised or disarmed (Committed, Reloaded).
	Members, Alarms bool
	// Standby is set if the store's mvcc.Standby record changed (Committed, Reloaded).
	Standby bool
	// Compacted is set if the compact revision moved, so that Prune has work (Committed, Reloaded).
	Compacted bool

	// Err is the error that all later requests get. It wraps ErrStorage (Diverged).
	Err error

	// Requests are the requests of the batch (Appended, Applied), and Results are their results (Applied). An observer must not keep them.
	Requests []any
	Results  []mvcc.Result
	// Entries is the number of entries in the batch (Appended).
	Entries int
	// InFlight is the number of earlier batches that were unanswered when this one was sent (Appended).
	InFlight int
	// Took is a duration that the kind defines (Appended, Applied, Pruned).
	Took time.Duration
}

// notify passes u to the observers. It passes a copy, because a pointer would move each update to the heap.
func (s *Store) notify(u Update) {
	for _, observe := range s.opts.Observers {
		observe(u)
	}
}
