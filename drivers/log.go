package drivers

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// BatchID identifies a batch, even across servers and across logs that have diverged. At least 63 of its bits are random.
type BatchID [16]byte

// End is the position of a log's last entry, and the ID of that entry's batch. An empty log has the zero End.
type End struct {
	Position int64
	Batch    BatchID
}

// Entry is one record of the log.
type Entry struct {
	// Position is assigned by Append. Append ignores any position that the caller has set.
	Position int64
	// Kind identifies the format of Meta. It is opaque to drivers.
	Kind uint8
	// Meta is the small part of an entry, which a server reads when it loads the log. Meta is never empty.
	Meta []byte
	// Value is fetched only on demand, and is nil in entries read without values. Drivers do not distinguish nil from empty,
	// and may return either.
	Value []byte
	// Written is Batch.Time in Unix milliseconds. Only a scan with ScanOptions.Times sets this field, and only on a batch's last entry.
	// Append ignores the field.
	Written int64
	// Damaged is set if the value is not what was written. Value is then nil. Only a scan with ScanOptions.Damaged sets this field.
	// Append ignores the field.
	Damaged bool
}

// Batch is a group of entries that are appended atomically.
type Batch struct {
	ID BatchID
	// Time is when the writer created the batch. It is stored in milliseconds. The order of the log does not depend on Time.
	Time time.Time
	// Server is the member id of the server that wrote the batch.
	Server uint64
	// Term is the leader's term at the time when it evaluated the batch. If the term has changed since, Append returns ErrNotLeader.
	// A value of 0 turns this check off. Term is not stored, and only matters to drivers with a leader.
	Term    uint64
	Entries []Entry
}

// Validate returns an error if the batch is malformed.
func (b *Batch) Validate() error {
	if len(b.Entries) == 0 {
		return errors.New("the batch is empty")
	}
	for i := range b.Entries {
		if len(b.Entries[i].Meta) == 0 {
			return fmt.Errorf("entry %d of the batch has no meta", i)
		}
	}
	return nil
}

// Bounds describes the extent of a log.
type Bounds struct {
	End End
	// Scrubbed is the scrub mark: the highest position ever scrubbed. Every position above it is present.
	Scrubbed int64
}

// ScanOptions selects what Scan reads.
type ScanOptions struct {
	// The scan starts just after this position.
	After int64
	// UpTo is the last position wanted. 0 means the end of the log when the scan starts.
	UpTo int64
	// Values, if set, makes the scan return values too. Otherwise the driver must avoid reading values from disk where possible.
	Values bool
	// Times, if set, makes the scan fill in Entry.Written.
	Times bool
	// Damaged, if set, makes a scan with values go on after a damaged value, and set Entry.Damaged. Otherwise the scan fails with
	// *DamagedValues.
	Damaged bool
}

// Log is a compare-and-append log in a database.
type Log interface {
	// Append durably adds the batch if the log's end still equals the parameter "after". The batch must not be empty. The new end is
	// (after.Position + len(Entries), ID).
	//
	// Errors: ErrConflict, ErrUncertain, ErrUnresolved, ErrNoSpace, ErrReadOnly, ErrCorrupt, ErrClosed, or the context's
	// error if the append had not begun. A Replica may also return ErrNotLeader. Any other error is a storage error.
	// After ErrUncertain, the batch may be in the log. All other errors leave the log unchanged (rule DR4).
	Append(ctx context.Context, after End, batch *Batch) error

	// ReadIndex returns the log's bounds. They include every append that any server acknowledged before the call. Concurrent callers
	// share one query. Success also resolves an earlier ErrUncertain: the uncertain write is now in the log permanently, or
	// never will be.
	ReadIndex(ctx context.Context) (Bounds, error)

	// Scan passes every entry in (After, UpTo] to fn, in order, using bounded memory. Scan holds locks and snapshots only
	// briefly, so a slow fn blocks neither writers nor the database's housekeeping. fn may call the Log. Entries that are scrubbed
	// during the scan may be missing.
	//
	// The slice passed to fn is valid only until fn returns, but fn may keep Meta and Value. If fn fails, Scan returns fn's error.
	Scan(ctx context.Context, opts ScanOptions, fn func([]Entry) error) error

	// Follow passes every batch after the given end to fn, in order and exactly once. Each batch is whole, and includes its values.
	// Follow then waits for more batches until ctx ends. Follow uses the database's notifications if there are any.
	//
	// Errors:
	//   - ErrScrubbed: the scrub mark is above after.Position, or the entry at after.Position was scrubbed. Follow can also return this
	//     error later, if the mark catches up with the position that Follow has reached. The caller must reload the log.
	//   - ErrDiverged: the log ends before after.Position, or the entry there is not the last one of after.Batch.
	//   - fn's error, the context's error, ErrClosed, or a storage error.
	Follow(ctx context.Context, after End, fn func(*Batch) error) error

	// Values reads the value at positions[i] into dst[i]. The slices must have equal lengths, and the positions may be in any
	// order. The caller owns the bytes. An empty value may be nil. If any position was scrubbed or never written, Values
	// returns ErrScrubbed and dst is undefined. Otherwise, if values are damaged or have vanished, the error is a *DamagedValues that
	// lists them all, and dst has the others.
	Values(ctx context.Context, positions []int64, dst [][]byte) error

	// Scrub atomically removes the entries at the given ascending positions, and skips those that are already gone. If any
	// position is at or after the log's end, Scrub fails and removes nothing. Appends wait for Scrub, so pass at most a few
	// thousand positions. Some drivers document that a crash may undo the latest scrubs.
	//
	// The errors are those of Append, except ErrConflict. After ErrUncertain, either all or none of the entries are gone. It
	// is safe to scrub them again.
	Scrub(ctx context.Context, positions []int64) error
}

// Filler is a Log that can read values into the caller's memory.
type Filler interface {
	// Fill copies the value at positions[i] into slots[i], and reports whether that worked for all of them. Each slot must be exactly
	// as long as its value. After false the slots are undefined. The caller must then call Values, which handles every special case.
	Fill(ctx context.Context, positions []int64, slots [][]byte) bool
}

// ReadCounter is a Log that counts its reads.
type ReadCounter interface {
	// Reading returns the number of reads that are running.
	Reading() int
}

// Sizer is a Log that knows its size on disk.
type Sizer interface {
	// Size returns the database's size on disk, and how much of that is in use. The call is cheap: it does not scan.
	Size(ctx context.Context) (total, inUse int64, err error)
}

// Estimator is implemented by a Sizer that cannot measure the free space inside its database. Such a Sizer usually reports the whole
// size as in use. To estimate how much space the entries really take, call Needs.
type Estimator interface {
	// Needs returns the estimated size of a log on disk after defragmentation. The arguments are the number of entries, and the
	// total size of their keys and values.
	Needs(entries, bytes int64) int64
}

// Defragmenter is a Log that can return free space to the file system.
type Defragmenter interface {
	// Defragment releases as much space as possible. If ctx ends first, the progress so far is kept. With SQLite, reads and appends
	// continue meanwhile. With Postgres, they may have to wait.
	Defragment(ctx context.Context) error
}

// Checker is a Log that can examine its own storage.
type Checker interface {
	// Check verifies the database's pages and indexes. It also checks that batches are whole (rule DR2), and that no entry is missing
	// above the scrub mark (rule DR5). It reports each problem as one line of text.
	Check(ctx context.Context, report func(finding string)) error
}

// Drivers wrap these errors with the operation and, if possible, advice for the operator. Compare errors with errors.Is.
var (
	// ErrConflict: the log does not end where the caller expected. Nothing was appended.
	ErrConflict = errors.New("the end of the log has moved")
	// ErrUncertain: the outcome of an append or a scrub is unknown (rule DR4). Further writes fail with ErrUnresolved until
	// ReadIndex succeeds.
	ErrUncertain = errors.New("the outcome of the write is unknown")
	// ErrUnresolved: the write was refused, because the outcome of an earlier write is unknown.
	ErrUnresolved = errors.New("an earlier write's outcome is unknown: call ReadIndex")
	// ErrScrubbed: the requested entries were removed after a compaction.
	ErrScrubbed = errors.New("entries have been scrubbed")
	// ErrDiverged: the log has lost or replaced entries that the caller saw earlier.
	ErrDiverged = errors.New("the log has a different history")
	// ErrEpoch: the epoch passed to ScrubIn is over, so a failover may have undone earlier scrubs. Nothing was scrubbed.
	ErrEpoch = errors.New("the database may have lost what was scrubbed")
	// ErrNotLeader: this server is not the leader, or the batch is from another term. Nothing was appended.
	ErrNotLeader = errors.New("this server does not lead")
	// ErrNoQuorum: too few servers answered in time. The request changed nothing: either it never started, or it was a read.
	ErrNoQuorum = errors.New("too few members respond for a quorum")
	// ErrNoLeader: this server is stalled (see Replica.Halted) and knows no leader. The request changed nothing: either it never
	// started, or it was a read.
	ErrNoLeader = errors.New("this server knows no leader")
	// ErrNoSpace: the disk or a database quota is full. Nothing was appended. A retry may succeed without a restart.
	ErrNoSpace = errors.New("no space left for the log")
	// ErrReadOnly: the database cannot be written.
	ErrReadOnly = errors.New("the log is read-only")
	// ErrCorrupt: the database is damaged; nothing was changed.
	ErrCorrupt = errors.New("the log is damaged")
	// ErrLocked: another process has opened the database exclusively.
	ErrLocked = errors.New("the log is in use by another process")
	// ErrForeign: the database is not one of Keelson's.
	ErrForeign = errors.New("not a Keelson log")
	// ErrNewer: the database was written by a newer Keelson.
	ErrNewer = errors.New("the log has a newer schema")
	// ErrClosed: the log was closed.
	ErrClosed = errors.New("the log is closed")
)

// PresenceTTL is how long a server counts as alive after it has announced itself.
const PresenceTTL = 15 * time.Second

// Followed is a Log that other servers may append to. Its whole content may also be replaced by a newer state.
//
// Correctness depends on Load, Epoch, ScrubIn, and Append's check of the log's end. The method Moved is only an optimization: it
// helps a server to notice changes to the log early.
type Followed interface {
	Log

	// Load passes every entry of one snapshot of the log to fn, as Scan does, and returns the snapshot's bounds. Unlike Scan, Load sees
	// a concurrent scrub completely or not at all. If Epoch returns the same value before and after Load, the snapshot belongs to that
	// epoch. A driver may limit the life of the snapshot, and then returns ErrScrubbed if a scrub overtakes a slow Load.
	Load(ctx context.Context, values bool, fn func([]Entry) error) (Bounds, error)

	// Epoch returns the current epoch: a counter of the events that may have undone appends or scrubs, such as failovers. The counter
	// increases when the Log learns of such an event. Epoch does not query the database, so the result may be stale. The only reliable
	// check of the epoch is the one in ScrubIn.
	Epoch() uint64

	// ScrubIn is like Scrub, but atomically checks the epoch. If the database or this Log is in another epoch, ScrubIn removes nothing
	// and returns ErrEpoch. Success proves that no earlier scrub of this epoch was lost.
	ScrubIn(ctx context.Context, epoch uint64, positions []int64) error

	// Moved waits until the log's end differs from the given end. This Log's own appends do not count. Moved returns when the
	// database signals the change, or at the next poll.
	Moved(ctx context.Context, than End) error
}

// Replica is a [Followed] with a full local copy of the log. Every entry in that copy is committed, even if the server that wrote
// the entry has not received the acknowledgement yet.
type Replica interface {
	Followed

	// Known returns the bounds of the local copy. Other servers may have newer entries.
	Known() Bounds

	// Halted returns a channel that is closed when this server stalls, for example because its disk hangs. A delay counts as a stall only
	// once it is longer than the other servers' election timeout. During a stall, requests to this server block, and another server may
	// become leader. After the stall has ended, Halted returns a new channel. Halted returns nil before the log has started.
	Halted() <-chan struct{}
}

// Shared is a Log that several servers have open at once. There is no leader: each server may append at any time.
type Shared interface {
	Followed

	// Hold gives this Log the sole right to append, which is called a turn. No other server can append until the turn is released or
	// this Log's next Append ends. After a conflict, a writer calls Hold, reads the new entries, and appends without another conflict.
	// Servers get their turns roughly in the order of their calls, so no server starves. An unused turn expires within a few seconds.
	//
	// Hold must not run concurrently with another Hold or Append of this Log. The errors are those of Append, except
	// ErrConflict and ErrUncertain.
	Hold(ctx context.Context) (Turn, error)

	// Announce records that this server is alive or leaving. It returns the live servers, starting with the one that has run longest.
	// The list includes this server, unless self.Leaving is set. A server counts as alive for PresenceTTL after its last announcement,
	// by the database's clock.
	Announce(ctx context.Context, self Server) ([]Server, error)
}

// Turn is the sole right to append, for a short time. See Shared.Hold.
type Turn interface {
	// Bounds returns the log's bounds, which do not change during the turn.
	Bounds() Bounds
	// Release ends the turn. It does nothing if an Append has ended it.
	Release()
}

// Server describes one of the servers that share a log. Each server passes its own description to Shared.Announce.
type Server struct {
	// ID is the member ID, and Instance identifies the process. Two processes with one ID are a configuration error.
	ID       uint64
	Instance BatchID
	// Info describes the server. It is opaque to drivers.
	Info []byte
	// Position is the last position that the server has applied.
	Position int64
	// Leaving is true if the server is shutting down.
	Leaving bool
}

// Pipeliner is a Log that can take a batch before the outcome of the previous one is known. Such batches are "in flight". That saves
// time if an append mostly waits for the network.
type Pipeliner interface {
	// Window says how the next batch should be sent. It is advice, and does not block.
	Window() Window

	// Submit begins an append. The parameter "after" is the end of the log, or the end of the last batch in flight. The batch enters
	// the log only directly behind that end. So a batch that fails takes all later ones with it.
	//
	// The caller must call the returned function once, without delay, and may do so on another goroutine. It returns the outcome, under
	// the rules DR3 and DR4. Until then the caller must not modify the batch, or call Append or Shared.Hold.
	//
	// Submit makes one attempt, and may refuse a batch that Append would take. Only one Submit may run at a time.
	// It blocks while the log takes no more bytes.
	Submit(ctx context.Context, after End, batch *Batch) (outcome func() error)
}

// Window limits the work that is in flight.
type Window struct {
	// Depth is how many batches may be in flight. Below 2, the caller should wait for all of them, and then use Append.
	Depth int
	// Gap is the least time between the starts of two batches that overlap, on average. A few may begin early after a lull.
	Gap time.Duration
}

// Relaxer is a Log that can show a batch before the batch is durable. Such a batch is "ahead" of the disk.
//
//   - All reads see the batches that are ahead.
//   - Batches become durable in their order. So a crash loses only the log's last batches.
//   - Only a crash or Close drops a batch that is ahead. The log repeats a failed write, and refuses new batches meanwhile.
//   - Append first syncs the batches that are ahead. Scrub takes only positions below the durable end.
type Relaxer interface {
	// AppendAhead is like Append, but does not touch the disk. The log must be reserved. The caller must limit how much is ahead.
	AppendAhead(ctx context.Context, after End, batch *Batch) error

	// Sync returns nil when all earlier batches are durable. After an error they may still become so.
	Sync(ctx context.Context) error

	// Reserve durably notes that batches may be ahead from now on. Versions of Keelson without this interface then refuse the log.
	Reserve(ctx context.Context) error

	// Release syncs the log, and takes that note back. It must not run at the same time as AppendAhead.
	Release(ctx context.Context) error

	Reservable
}

// Reservable is a Log that can have the note of Relaxer.Reserve.
type Reservable interface {
	// Reserved reports whether the log has the note. A log that has it when it is opened may have lost batches that readers have seen.
	Reserved() bool
}

// IsReserved reports whether a log has the note of Relaxer.Reserve.
func IsReserved(log Log) bool {
	l, ok := log.(Reservable)
	return ok && l.Reserved()
}

// ErrReserved refuses to turn a reserved log into a store that would give out its lost revisions again.
var ErrReserved = errors.New("the last server of this store had --sync=relaxed, and did not stop cleanly: start keelson once with this --data-dir, and stop it")

// ErrUnsynced says that a server has stopped with batches that were still ahead.
var ErrUnsynced = errors.New("the last relaxed writes may be lost")
