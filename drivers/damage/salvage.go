package damage

import "github.com/keelson-io/keelson/drivers"

// This file describes what can still be read from the damaged files of a server. The drivers produce these descriptions, and package repair
// uses them.

// MendBytes is the size up to which a flipped bit is located by a checksum. Other damage passes for one flipped bit with a chance of
// 8 * MendBytes / 2^32, which is 1 in 131,072.
const MendBytes = 4096

// BatchMark is an sqlite.Mark.
type BatchMark = [24]byte

// SalvagedRow is a row of the database with an intact meta.
type SalvagedRow struct {
	Position      int64
	Kind          uint8
	Closing, Meta []byte
	// Sums holds the row's checksums, if Checked is set.
	Sums    uint64
	Checked bool
	// Mended is set if a flipped bit was located and undone.
	Mended bool
	// BadValue is set if the value is damaged or cannot be reached.
	BadValue bool
	// Value reads the value. If BadValue is set, it returns the damaged bytes or an error.
	Value func() ([]byte, error)
}

// SalvagedDatabase is what remains of a database file.
type SalvagedDatabase struct {
	// Rows ascend. Scrubbed rows are not among them, except at or below Unlisted.
	Rows []SalvagedRow
	// Missing lists the positions up to Reach that must have a row, and have none.
	Missing []int64
	// Unlisted is the position up to which it is unknown which rows must exist. It is 0 unless the ledger is lost.
	Unlisted int64
	// Scrubbed is the scrub mark.
	Scrubbed int64
	// Reach is a position that the log has certainly reached. If EndKnown is set, the database ended there.
	Reach    int64
	EndKnown bool
	// Ends has the ends of the batches in Rows, by position.
	Ends map[int64]MarkedEnd
	// Last is the highest of Ends.
	Last MarkedEnd
	// Reserved is set if the database has the note of drivers.Relaxer. VersionLost is set if that is unknown.
	Reserved, VersionLost bool
	// Faults describes damage to the file's structure.
	Faults []string
	// Close ends the use of Row.Value.
	Close func() error
}

// MarkedEnd is the end of a batch, with its mark.
type MarkedEnd struct {
	drivers.End
	Mark BatchMark
}

// SalvagedBatch is a batch from the Raft log.
type SalvagedBatch struct {
	After int64
	Batch *drivers.Batch
	// BatchMark is zero if it cannot be computed. That never holds for a batch that continues the database.
	Mark BatchMark
}

// SalvagedRaftLog is what remains of a Raft log, seen from a Database.
type SalvagedRaftLog struct {
	// Exists is false if there is no Raft log. Fault says why a server would refuse the files, and is nil if they are intact.
	Exists bool
	Fault  error
	// Foreign is set if the Raft log contradicts the database.
	Foreign bool
	// Behind is set if the database has gone further than the Raft log, or ends before the position of the stop note.
	Behind bool
	// Cluster, Member and Origin are the member's identity. Member is 0 if that is unknown.
	Cluster, Member, Origin uint64
	// Shared is set if Raft's configuration has another member, or lacks this one.
	Shared bool
	// Batches ascend up to End, and may have gaps. Those after Newest were in flight, and may have been committed.
	Batches []SalvagedBatch
	// MarkedEnd is where the database ends once it is continued with the contiguous batches.
	End MarkedEnd
	// Newest is the highest end that is known to be committed. It is after End if a gap lies between them.
	Newest drivers.End
	// Later has the batches that follow a gap after End.
	Later []SalvagedBatch
	// Certain is set if the Raft log provably had nothing after End.
	Certain bool
	// Stopped is set if the Raft log has the note of a clean stop.
	Stopped bool
	// Reserved is set if the Raft log has the note of drivers.Relaxer.
	Reserved bool
	// Next is a mark for a batch that follows End.
	Next BatchMark
}
