package statefile

// Facts is what Decide knows.
type Facts struct {
	File Kind
	// Stamp is the one in the file. It is zero if Keelson has not kept the file.
	Stamp Stamp
	// OldCopy is set if the note of an earlier release proves that a Retired or Dropped file was put back or written.
	OldCopy bool
	// Overwritten is set if the file was replaced or written since the store's last update, and no other user of SQLite explains that.
	// Only a start and the commands find it out.
	Overwritten bool

	HasStore bool
	Record   Record
	// Moved is set if the store has not kept the file in this place. It is a copy of only the store's directory.
	Moved bool
	// HasNote is set if an earlier release has noted kine's file in the store.
	HasNote bool

	// FileAhead is set if the file's point has writes that the store lacks, and StoreAhead if the store has clients' writes after that point.
	// Both are false until the store has been read.
	FileAhead, StoreAhead bool
}

// Kind says what is at the path of kine's file.
type Kind int

const (
	Missing Kind = iota
	// Empty is a file without rows that Keelson has not marked.
	Empty
	// Damaged is a file that SQLite cannot read.
	Damaged
	// Kines has rows that kine has written. It has a stamp if Keelson kept it before that.
	Kines
	// Blocked is a file of kine whose takeover has begun.
	Blocked
	// Retired has at most the rows from before a takeover. Releases up to 0.5 leave such a file.
	Retired
	// Dropped has no rows, because the copy is turned off, or is yet to be written again.
	Dropped
	// Kept has a store's keys as they were at its stamp.
	Kept
	// Edited was kept, and kine has added no row, but its rows differ from their checksum.
	Edited
)

// Stamp names one update of a kept file.
type Stamp struct {
	ID     uint64
	Serial int64
}

// Reaches reports whether s is other, or a later update of the same file.
func (s Stamp) Reaches(other Stamp) bool {
	return s.ID != 0 && s.ID == other.ID && s.Serial >= other.Serial
}

// Record is what a store knows of the file.
type Record struct {
	Phase Phase
	Stamp Stamp
	// Settled is the last serial number that has reached the main file. Later updates may be only in its WAL, while a reader holds that.
	Settled int64
	// Stopped is set after a clean stop. The file with its WAL is then the data, as under kine.
	Stopped bool
}

// Phase says how far a store has got in keeping the file.
type Phase int64

const (
	// Unrecorded is a store without a record. A restore or an earlier release has left it.
	Unrecorded Phase = iota
	// Made is a store that was just made from the file, and has served nobody. Stamp is that of a Kept file, or zero.
	Made
	// Claimed is a store that has chosen its ID, and may not have written the file yet.
	Claimed
	// Keeping is a store that keeps its keys in the file.
	Keeping
	// Off is a store that keeps only its stamp in the file.
	Off
	// Unreadable is a store whose record is damaged.
	Unreadable
)
