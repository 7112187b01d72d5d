package lineage

import (
	"fmt"
	"slices"
)

// Verdict says whether a store has the writes that lead to a point.
type Verdict int

const (
	// Unknown: an earlier release has written the store or the point. See GuessLacks.
	Unknown Verdict = iota
	// Has: the store has them all.
	Has
	// Waived: an operator has given up those that the store lacks.
	Waived
	// Lacks: the point is of a relative of the store, and has writes that the store lacks.
	Lacks
	// Foreign: the point has writes, and shares none with the store.
	Foreign
	// Forgotten: the store's list has dropped the generation that would tell.
	Forgotten
)

// Settled reports whether the store has lost nothing of the point, or only with an operator's consent.
func (v Verdict) Settled() bool { return v == Has || v == Waived }

// Lost reports whether the point certainly has writes that the store lacks, and that nobody has given up.
func (v Verdict) Lost() bool { return v == Lacks || v == Foreign }

// Judge compares the store with a point.
func (l *Lineage) Judge(p Point) Verdict {
	v := l.holds(p)
	waives := func(w Waiver) bool {
		if w.Generation == 0 {
			return v != Unknown && w.Until.Revision >= p.Tally.Revision
		}
		return w.Generation == p.Generation && w.Until.covers(p.Tally)
	}
	if l != nil && v != Has && slices.ContainsFunc(l.Waived, waives) {
		return Waived
	}
	return v
}

// holds is Judge without the waivers. The store has the point's writes if it went at least as far in the point's generation.
func (l *Lineage) holds(p Point) Verdict {
	switch {
	case l == nil || !p.Known:
		return Unknown
	case p.Number == 0:
		return Has // the point has no writes
	case len(l.Generations) == 0:
		return Foreign
	case l.Generations[0].ID != p.Root && (l.Adopted || p.Adopted):
		return Unknown // the two may share a past from before the adoption
	case l.Generations[0].ID != p.Root:
		return Foreign
	case p.Number > l.Current().Number:
		return Lacks
	}
	switch i, found := l.find(p.Number); {
	case !found:
		return Forgotten
	case l.Generations[i].ID == p.Generation && l.until(i).covers(p.Tally):
		return Has
	}
	return Lacks
}

// Related reports whether a point is known to be of this store, or of a copy of it.
func (l *Lineage) Related(p Point) bool {
	return l != nil && len(l.Generations) > 0 && l.Generations[0].ID == p.Root
}

// SinceRestore returns the generations that the store has begun since its last restore.
func (l *Lineage) SinceRestore() []Generation {
	return slices.DeleteFunc(slices.Clone(l.Generations), func(g Generation) bool { return g.After < l.Restored })
}

// KnowsRestoreOf reports whether the store is known to have come after the other's last restore, if that has one. It then has or has
// given up writes that followed that restore. A higher revision alone would not show that.
func (l *Lineage) KnowsRestoreOf(other *Lineage) bool {
	return other.Restored == 0 || slices.ContainsFunc(other.SinceRestore(), func(theirs Generation) bool {
		return slices.ContainsFunc(l.Generations, func(g Generation) bool { return g.ID == theirs.ID }) ||
			slices.ContainsFunc(l.Waived, func(w Waiver) bool { return w.Generation == theirs.ID })
	})
}

// Relation says how one store stands to another. Waivers play no part in it.
type Relation int

const (
	// Uncertain: Judge says Unknown or Forgotten, one way or the other.
	Uncertain Relation = iota
	// Same: both have the same writes.
	Same
	// Behind: the other store has all writes of this one, and more. Ahead is the reverse.
	Behind
	Ahead
	// Forked: both have writes of their own, after a common past.
	Forked
	// Unrelated: both have writes, and share none.
	Unrelated
)

// Parted reports whether each store has writes that the other lacks.
func (r Relation) Parted() bool { return r == Forked || r == Unrelated }

// Compare returns how a stands to b.
func Compare(a, b *Lineage) Relation {
	switch ofB, ofA := a.holds(b.Point()), b.holds(a.Point()); {
	case ofB == Has && ofA == Has:
		return Same
	case ofA == Has && ofB.Lost():
		return Behind
	case ofB == Has && ofA.Lost():
		return Ahead
	case ofB == Lacks && ofA == Lacks:
		return Forked
	case ofB == Foreign && ofA == Foreign:
		return Unrelated
	}
	return Uncertain
}

// Loss is what a copy has, and a store lacks. The zero Loss is unknown.
type Loss struct {
	// First and Last bound the revisions. Last is 0 if no key has changed. First is 0 if the lists do not say where the histories part.
	First, Last int64
	Settings    bool
}

// LossTo returns what the store lacks of another one. It is zero unless Judge finds a loss.
func (l *Lineage) LossTo(other *Lineage) Loss {
	if !l.holds(other.Point()).Lost() {
		return Loss{}
	}
	var fork Tally
	next := 0 // the first of the other's generations that this history has not entered
	for j, g := range other.Generations {
		if i, found := l.find(g.Number); found && l.Generations[i].ID == g.ID {
			ours, theirs := l.until(i), other.until(j)
			fork, next = Tally{min(ours.Revision, theirs.Revision), min(ours.Settings, theirs.Settings)}, j+1
		}
	}
	loss := Loss{Settings: other.Tally.Settings > fork.Settings}
	switch {
	case other.Tally.Revision <= fork.Revision:
		// No key has changed since the fork.
		return loss
	case next > 0 && other.until(next-1).Revision > fork.Revision:
		// The other store went further in the last generation that both share.
		loss.First = max(fork.Revision, other.Generations[next-1].After) + 1
	case next > 0 && other.Generations[next].Number == other.Generations[next-1].Number+1, next == 0 && !other.Adopted:
		// The loss begins with the other's next generation. No dropped generation and no unknown past lies before that one.
		loss.First = other.Generations[next].After + 1
	}
	loss.Last = other.Tally.Revision
	return loss
}

// String completes a sentence such as "the snapshot has …".
func (l Loss) String() string {
	const settings = "changes of users, roles or quotas"
	var text string
	switch {
	case l.Last == 0 && l.Settings:
		return settings
	case l.Last == 0:
		return "writes"
	case l.First == 0:
		text = fmt.Sprintf("writes up to revision %d", l.Last)
	case l.First == l.Last:
		text = fmt.Sprintf("revision %d", l.Last)
	default:
		text = fmt.Sprintf("revisions %d to %d", l.First, l.Last)
	}
	if l.Settings {
		text += " and " + settings
	}
	return text
}

// In tells an operator of a loss. The argument names the copy that has the writes, such as "timeline 2".
func (l Loss) In(where string) string {
	if l == (Loss{}) {
		return where + " may have writes that this store lacks"
	}
	return fmt.Sprintf("%s has %s, which this store lacks", where, l)
}

// Stores, backups and peers of the releases up to d69cb284 have no lineage. The guesses are the rules by which those releases read a
// history from its revisions. Call them only if Judge says Unknown.

// GuessLacks reports whether a store lacks writes of a copy. It misses the loss once the store has passed the copy's revision.
func GuessLacks(store, other int64) bool { return other > store }

// GuessRaised reports whether a restore, a recovery or a repair lies between two revisions. The store may have gone back before it
// was raised, so half of the usual distance counts.
func GuessRaised(earlier, later int64) bool { return later-earlier >= RestoreDistance/2 }

// GuessWaived reports whether a restore knew of a history that had reached a revision. The restore's own revision shows how far the
// backup reached then. An operator may have chosen one without the usual distance.
func GuessWaived(reached, restored int64) bool {
	if restored > RestoreDistance {
		restored -= RestoreDistance
	}
	return reached <= restored
}
