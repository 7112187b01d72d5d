package lineage

import (
	"cmp"
	"crypto/rand"
	"encoding/binary"
	"slices"
)

// Tally counts the writes of clients along one history. Neither field ever falls.
type Tally struct {
	// Revision is that of the last change of keys by a client, or 0.
	Revision int64
	// Settings is the number of changes of users, roles, authentication and quotas. Those make no revision.
	Settings int64
}

func (t Tally) covers(other Tally) bool {
	return t.Revision >= other.Revision && t.Settings >= other.Settings
}

// Generation is one stretch of writes.
type Generation struct {
	ID uint64
	// Number is 1 for the first generation, and one more for each later one.
	Number int64
	// After is the store's revision when the generation began.
	After int64
	// Until is the tally at which this history has left the generation. It is zero in the last one.
	Until Tally
}

// Lineage says where a store comes from, and how far it has got. A nil *Lineage is unknown. The zero value is a store without writes.
type Lineage struct {
	// Generations has the oldest first.
	Generations []Generation
	Tally       Tally
	// Adopted is set if the store had writes before its first generation, because an earlier release has written it.
	Adopted bool
	// Restored is the revision with which the last restore began, or 0.
	Restored int64
	// Waived has the writes of other histories that an operator has given up, in a restore or a repair.
	Waived []Waiver
}

// Waiver gives up the writes of a generation, up to a tally. With the generation 0 it gives up those of all, up to a revision.
type Waiver struct {
	Generation uint64
	Until      Tally
}

const (
	maxGenerations = 256
	maxWaivers     = 64
)

// Adopt returns the lineage of a store whose past is unknown. Copies of one state should choose the same ID, and other states must not.
func Adopt(id uint64, revision int64) *Lineage {
	return &Lineage{Generations: []Generation{{ID: id, Number: 1, After: revision}}, Tally: Tally{Revision: revision}, Adopted: true}
}

// Current returns the last generation. It is zero if there is none.
func (l *Lineage) Current() Generation {
	if l == nil || len(l.Generations) == 0 {
		return Generation{}
	}
	return l.Generations[len(l.Generations)-1]
}

// Closed reports whether nobody has begun the last generation. Every writer must then begin one.
func (l *Lineage) Closed() bool {
	return len(l.Generations) == 0 || l.Adopted && len(l.Generations) == 1
}

// until returns how far this history went in the i-th generation.
func (l *Lineage) until(i int) Tally {
	if i == len(l.Generations)-1 {
		return l.Tally
	}
	return l.Generations[i].Until
}

// find returns the index of the generation with a number.
func (l *Lineage) find(number int64) (int, bool) {
	return slices.BinarySearchFunc(l.Generations, number, func(g Generation, n int64) int { return cmp.Compare(g.Number, n) })
}

// At returns the lineage with another tally. A last generation that has no write yet is left out.
func (l *Lineage) At(t Tally) *Lineage {
	at := *l
	at.Tally = t
	switch n := len(l.Generations); {
	case n == 1 && !l.Adopted && t == Tally{}:
		at.Generations = nil
	case n > 1 && l.Generations[n-2].Until == t:
		at.Generations = slices.Clone(l.Generations[:n-1])
		at.Generations[n-2].Until = Tally{}
	}
	return &at
}

// Begin returns the lineage with a new generation, for a store that is at the given revision.
func (l *Lineage) Begin(id uint64, revision int64) *Lineage {
	next := *l
	next.Generations = append(slices.Clone(l.Generations), Generation{ID: id, Number: l.Current().Number + 1, After: revision})
	if n := len(l.Generations); n > 0 {
		next.Generations[n-1].Until = l.Tally
	}
	if len(next.Generations) > maxGenerations {
		i := next.leastUseful()
		next.Generations = slices.Delete(next.Generations, i, i+1)
	}
	return &next
}

// leastUseful returns the index of the generation to drop from a full list. It is the one that is smallest beside all later ones together.
// So the short generations of a crash loop push out only each other, and not the long past that the backups are in.
//
// The first generation stays, because it names the store. The last two stay, because At needs them.
func (l *Lineage) leastUseful() (least int) {
	var later, lowest float64
	for i := len(l.Generations) - 2; i > 0; i-- {
		g := l.Generations[i]
		size := float64(max(g.Until.Revision-g.After, 1))
		if later > 0 && (least == 0 || size/later <= lowest) {
			least, lowest = i, size/later
		}
		later += size
	}
	return least
}

// Back returns the lineage of a store that has lost a write after this revision. The caller must begin a generation for what it keeps.
func (l *Lineage) Back(revision int64) *Lineage {
	back := *l
	for n := len(l.Generations); n > 1 && l.Generations[n-1].After >= revision; n-- {
		back.Generations, back.Tally = l.Generations[:n-1], l.Generations[n-2].Until
	}
	back.Tally.Revision = min(back.Tally.Revision, revision)
	back.Generations = slices.Clone(back.Generations)
	if len(back.Generations) > 0 {
		back.Generations[len(back.Generations)-1].Until = Tally{}
	}
	return &back
}

// Restore returns the lineage of a store that is restored from this one, and begins at the given revision.
func (l *Lineage) Restore(revision int64) *Lineage {
	restored := *l
	restored.Restored = revision
	return &restored
}

// Waive returns the lineage of a store whose operator has given up the writes that lead to the points. Their order does not matter.
func (l *Lineage) Waive(points ...Point) *Lineage {
	var more []Waiver
	for _, p := range points {
		if v := l.Judge(p); v != Has && v != Waived && p.Known {
			more = append(more, Waiver{p.Generation, p.Tally})
		}
	}
	return l.waive(more)
}

// waiveUpTo is like Waive, for all points up to a revision.
func (l *Lineage) waiveUpTo(revision int64) *Lineage {
	return l.waive([]Waiver{{Until: Tally{Revision: revision}}})
}

// waive keeps one waiver for each generation. If they are too many, the lowest become one for all generations.
func (l *Lineage) waive(more []Waiver) *Lineage {
	until := map[uint64]Tally{}
	for _, w := range slices.Concat(l.Waived, more) {
		old := until[w.Generation]
		until[w.Generation] = Tally{max(old.Revision, w.Until.Revision), max(old.Settings, w.Until.Settings)}
	}
	next := *l
	next.Waived = nil
	for generation, t := range until {
		next.Waived = append(next.Waived, Waiver{generation, t})
	}
	slices.SortFunc(next.Waived, func(a, b Waiver) int {
		return cmp.Or(cmp.Compare(a.Until.Revision, b.Until.Revision), cmp.Compare(a.Generation, b.Generation))
	})
	if surplus := len(next.Waived) - maxWaivers; surplus > 0 {
		highest := next.Waived[surplus].Until.Revision
		next.Waived = next.Waived[surplus+1:]
		return next.waiveUpTo(highest)
	}
	return &next
}

// Point is the place of one state in its lineage. The zero Point is unknown.
type Point struct {
	Known, Adopted bool
	// Root is the ID of the first generation. Generation and Number are those of the last. All are 0 if the state has no writes.
	Root, Generation uint64
	Number           int64
	Tally            Tally
	Restored         int64
}

// Reached returns the highest revision that the state is known to have had.
func (p Point) Reached() int64 { return max(p.Tally.Revision, p.Restored) }

// Point returns the present point.
func (l *Lineage) Point() Point {
	switch {
	case l == nil:
		return Point{}
	case len(l.Generations) == 0:
		return Point{Known: true, Restored: l.Restored}
	}
	return l.pointOf(len(l.Generations) - 1)
}

// Points returns the last point of this history in each generation.
func (l *Lineage) Points() (all []Point) {
	if l == nil {
		return nil
	}
	for i := range l.Generations {
		all = append(all, l.pointOf(i))
	}
	return all
}

func (l *Lineage) pointOf(i int) Point {
	g := l.Generations[i]
	return Point{Known: true, Adopted: l.Adopted, Root: l.Generations[0].ID, Generation: g.ID, Number: g.Number, Tally: l.until(i), Restored: l.Restored}
}

// Order sorts points with one root. Along one history it is the order in which they came about.
func Order(a, b Point) int {
	return cmp.Or(cmp.Compare(a.Restored, b.Restored), cmp.Compare(a.Number, b.Number),
		cmp.Compare(a.Tally.Revision, b.Tally.Revision), cmp.Compare(a.Tally.Settings, b.Tally.Settings))
}

// A stamped batch ID has 63 random bits, and one that says whether the batch has a client's write. Its second half is the first half
// XOR the ID of the generation in which the log is after the batch. Earlier releases take it for a random ID.

// Stamp stamps a random batch ID. The generation is 0 if the store has no writes.
func Stamp(id *[16]byte, generation uint64) { stamp(id, generation, 0) }

// StampWrite is Stamp for a batch that has a client's write.
func StampWrite(id *[16]byte, generation uint64) { stamp(id, generation, 1) }

func stamp(id *[16]byte, generation uint64, write byte) {
	id[7] = id[7]&^1 | write
	binary.BigEndian.PutUint64(id[8:], binary.BigEndian.Uint64(id[:])^generation)
}

// GenerationOf returns the generation of a stamped batch ID. For any other ID the result is random.
func GenerationOf(id [16]byte) uint64 {
	return binary.BigEndian.Uint64(id[:]) ^ binary.BigEndian.Uint64(id[8:])
}

// Wrote reports whether a batch has a client's write, and is of a generation that this history has been in since its last restore.
// If the store has all writes up to that batch, its log must then have the batch itself.
func (l *Lineage) Wrote(id [16]byte) bool {
	if l == nil || id[7]&1 == 0 {
		return false
	}
	for i, g := range l.Generations {
		if g.ID == GenerationOf(id) {
			return g.After >= l.Restored && l.until(i).Revision > l.Restored
		}
	}
	return false
}

// NewID returns the ID for a new generation. It is the only function here that is not pure.
func NewID() uint64 {
	var id [8]byte
	_, _ = rand.Read(id[:]) // it never fails
	return max(binary.BigEndian.Uint64(id[:]), 1)
}
