package lineage

import "github.com/keelson-io/keelson/internal/lineage/headroom"

// Stores, backups and peers of the releases up to d69cb284 have no lineage. The guesses are the rules by which those releases read a
// history from its revisions. Call them only if Judge says Unknown.

// GuessLacks reports whether a store lacks writes of a copy. It misses the loss once the store has passed the copy's revision.
func GuessLacks(store, other int64) bool { return other > store }

// GuessRaised reports whether a restore, a recovery or a repair lies between two revisions. The store may have gone back before it
// was raised, so half of the usual distance counts.
func GuessRaised(earlier, later int64) bool { return later-earlier >= headroom.Revisions/2 }

// GuessWaived reports whether a restore knew of a history that had reached a revision. The restore's own revision shows how far the
// backup reached then. An operator may have chosen one without the usual distance.
func GuessWaived(reached, restored int64) bool {
	if restored > headroom.Revisions {
		restored -= headroom.Revisions
	}
	return reached <= restored
}
