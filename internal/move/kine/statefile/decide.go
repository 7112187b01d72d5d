package statefile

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
