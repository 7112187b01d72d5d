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
