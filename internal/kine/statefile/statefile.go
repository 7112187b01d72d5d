// Package statefile decides what kine's SQLite file means for the store beside it. [Decide] is the one place for that question: a start,
// each update of the file, and the commands accept and drop all act on its answer. The package has no I/O and no clock.
//
// # Stamps
//
// Each update of the file writes a [Stamp] into it, and then into the store's [Record]. The ID of a stamp is chosen when a store begins
// to keep a file. The serial number counts the updates. The file also has its point in the store's lineage.
//
// # Rules
//
//   - The record is never ahead of the file, not even after a power cut. So a file that is behind the record is a copy that was put back.
//   - A store gives way to the file only if it has kept that file current in this place. The store is set aside, and never deleted.
//   - A file with writes that the store lacks is never overwritten. It wins, or it is set aside, or the start is refused.
//   - Where two histories lead to the same facts, and each needs the other side's data, the start is refused.
//   - A file without the keys, such as one that 0.5 has sealed, restores nothing. A copy of one is refused.
//   - A stamp does not show that the file is the store's own, because a copy has it too. An overwritten file never hides a restore.
//
// A directory that was copied while its server ran has a file and a store from different moments. If the file is older, the copy restores
// the file's moment, as any copy of the file does. If the store is older, the start is refused.
//
// The scripts in testdata tell the stories, and TestRules checks the rules for all facts.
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

// Action is what a start does.
type Action int

const (
	// Refuse ends the start. An operator must choose between the file and the store.
	Refuse Action = iota

	// These actions make a store. An existing one is set aside.

	// Begin restores a backup if --restore-if-empty says so, and otherwise makes an empty store.
	Begin
	// Recover restores a backup if --restore-if-empty says so, and otherwise refuses.
	Recover
	// Reset makes an empty store.
	Reset
	// TakeOver makes a store from kine's rows, with their history.
	TakeOver
	// Restore makes a store from a kept file, with a raised revision.
	Restore

	// These actions serve the store that is there.

	// CatchUp adds to the file what it lacks.
	CatchUp
	// Raise is like CatchUp, but first raises the store's revision.
	Raise
	// Rewrite writes the file again.
	Rewrite
	// Replace sets the file aside, and writes a new one.
	Replace
)

// Serves reports whether the store stays. A running server leaves the file alone otherwise, so that the next start decides.
func (a Action) Serves() bool { return a >= CatchUp }

// Decision is an action with its reason.
type Decision struct {
	Action Action
	// Why completes a sentence that begins with the file's name. It is empty if nothing unusual has happened.
	Why string
}

// The reasons that several cases share.
const (
	damaged  = "is damaged"
	replaced = "was replaced"
	oldCopy  = "is an older copy without the current keys, so putting it back restores nothing"
	edited   = "was changed by a program other than kine, or is damaged"
)

// Decide returns what the facts mean.
func Decide(f Facts) Decision {
	switch {
	case !f.HasStore:
		return withoutStore(f)
	case f.File == Damaged && f.Overwritten:
		return Decision{Refuse, "is damaged, and was written after Keelson's last update, so it may be a torn copy or have kine's writes"}
	case f.File == Damaged:
		return Decision{Replace, damaged}
	case f.File == Edited:
		return Decision{Refuse, edited}
	case f.isOwn():
		return besideOwnFile(f)
	case f.Record.Phase == Keeping && (!f.Moved || f.Continues()):
		return besideKeeper(f)
	case f.Record.Phase == Made:
		return besideNewStore(f)
	}
	return besideOtherStore(f)
}

func withoutStore(f Facts) Decision {
	switch f.File {
	case Missing, Empty:
		return Decision{Action: Begin}
	case Kines, Blocked:
		return Decision{Action: TakeOver}
	case Kept:
		return Decision{Restore, "has no store beside it"}
	case Retired:
		return Decision{Recover, "has only the old data from before the takeover"}
	case Dropped:
		return Decision{Recover, "has no data, because its rows were dropped"}
	case Edited:
		return Decision{Refuse, edited}
	}
	return Decision{Refuse, damaged}
}

// isOwn reports whether the file is as this store has left it. The record lacks the last update if a crash came in between.
func (f Facts) isOwn() bool {
	if f.Record.Phase == Made {
		return f.File == Kept && f.Stamp == f.Record.Stamp // a later update is another copy, since this store has written none
	}
	return (f.File == Kept || f.File == Dropped) && f.Stamp.Reaches(f.Record.Stamp)
}

// Continues reports whether the file is the one that the store has last written, whatever kine has added to it since.
func (f Facts) Continues() bool { return f.Record.Phase == Keeping && f.Stamp.Reaches(f.Record.Stamp) }

// besideOwnFile decides for a file with the store's last stamp. A copy has that stamp too, until the next update.
func besideOwnFile(f Facts) Decision {
	lastUpdatesInWAL := f.Record.Settled < f.Record.Stamp.Serial // SQLite has then added them to an older copy
	switch {
	case f.File != Kept:
	case f.FileAhead:
		return Decision{Refuse, "has writes that the store lacks, so the store is an older copy or has lost its end"}
	case f.Overwritten && (f.StoreAhead || lastUpdatesInWAL):
		return Decision{Refuse, "was replaced or written after Keelson's last update, so it may be a copy that lacks the store's last writes"}
	case f.Overwritten && f.Record.Stopped && f.Continues():
		// kine may have run on the file that the copy has replaced, and nothing shows which revisions it has used.
		return Decision{Raise, "may have been replaced after Keelson stopped"}
	}
	return Decision{Action: CatchUp}
}

// besideKeeper decides for a store whose file is not as the store has left it. This store has kept the file current, so an operator who
// replaces the file means to replace the data. The store is then set aside, and never deleted.
func besideKeeper(f Facts) Decision {
	switch f.File {
	case Missing:
		return Decision{Reset, "was removed"}
	case Empty:
		return Decision{Refuse, "is empty, which may be a reset or damage"}
	case Retired, Dropped:
		return Decision{Refuse, oldCopy}
	case Kept:
		if f.Record.Phase == Keeping && !f.Record.Stopped && f.Stamp.Reaches(Stamp{f.Record.Stamp.ID, f.Record.Settled}) {
			return Decision{Refuse, "lacks its last updates, so it is a recent copy, or has lost its file -wal"}
		}
		return Decision{Restore, replaced}
	}
	switch {
	case !f.Continues():
		return Decision{TakeOver, replaced}
	case f.StoreAhead:
		return Decision{Refuse, "was written by kine, and the store has other writes that the file lacks"}
	}
	return Decision{TakeOver, "was written by kine"}
}

// besideNewStore decides after a start that has made a store, and has failed before it served. That store has nothing of its own.
func besideNewStore(f Facts) Decision {
	switch {
	case f.File == Retired && f.Record.Stamp == (Stamp{}):
		return Decision{Action: Rewrite}
	case f.File == Blocked, f.File == Kines: // it may be another file than the one that the store was made from
		return Decision{TakeOver, "was being taken over when a start was interrupted"}
	}
	return besideKeeper(f)
}

// besideOtherStore decides for a store that has not kept this file current, or not in this place.
func besideOtherStore(f Facts) Decision {
	// A store that knows nothing of a file comes from a restore, and its operator wants that data.
	restored := !f.HasNote && (f.Record.Phase == Unrecorded || f.Record.Phase == Claimed)
	hasStamped := f.Record.Phase == Off || f.Record.Phase == Keeping
	switch f.File {
	case Missing:
		if !restored {
			return Decision{Refuse, "is missing, which may be a reset, or a store that was copied without it"}
		}
	case Retired, Dropped:
		if f.OldCopy || hasStamped {
			return Decision{Refuse, oldCopy}
		}
	case Blocked:
		if hasStamped {
			return Decision{Refuse, replaced}
		}
	case Kines:
		return Decision{Refuse, "was written or replaced, and the store has data of its own"}
	case Kept:
		switch {
		case !restored:
			return Decision{Refuse, "may have been replaced, and the store has data of its own"}
		case f.FileAhead:
			return Decision{Replace, "has writes that the restored store lacks"}
		}
		return Decision{Action: CatchUp}
	}
	return Decision{Action: Rewrite}
}
