package drivers

import (
	"context"
	"errors"
)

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
