package archive

import (
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// root is the folder of all formats, and folder is that of this format.
	root   = "continuous/"
	folder = root + "v1/"
)

// StoreID is mvcc.Identity.Store.
type StoreID uint64

func (id StoreID) String() string { return fmt.Sprintf("%016x", uint64(id)) }

// StoreIDOf returns the ID of the store with this index. It is 0 until the store's first continuous backup begins.
func StoreIDOf(ix *mvcc.Index) StoreID { return StoreID(ix.Identity().Store) }

// TimelineID names a timeline of a store.
type TimelineID struct {
	// Number is the number of the timeline's first claim.
	Number int64
	// Tag is random, because two servers may choose the same number.
	Tag uint32
}

func (id TimelineID) String() string { return fmt.Sprintf("%d-%08x", id.Number, id.Tag) }

// Point is a moment that a backup has.
type Point struct {
	Revision int64
	Time     time.Time
}

func (p Point) String() string {
	return fmt.Sprintf("revision %d (%s)", p.Revision, p.Time.Local().Format("2006-01-02 15:04:05 MST"))
}

// Kind says what an object holds.
type Kind string

// The kinds of objects.
const (
	// KindClaim holds nothing but its name. The timeline with the highest claim is the newest.
	KindClaim Kind = "claim"
	// KindBase is a part of a base.
	KindBase Kind = "base"
	// KindLog holds the batches between two ends of the log.
	KindLog Kind = "log"
	// KindNote has a fact about a timeline, mostly in its name. It does not make that timeline newer.
	KindNote Kind = "note"
)

// Reason says why a claim was written.
type Reason string

// The first four reasons begin a timeline.
const (
	// First: the store had no backup.
	First Reason = "first"
	// Restored: the store was restored from its backup.
	Restored Reason = "restored"
	// Diverged: the store's log has another history than the backup, as after a failover that lost commits.
	Diverged Reason = "diverged"
	// Gap: the store no longer had the entries that the backup lacked.
	Gap Reason = "gap"
	// Rival: another server writes another history of this store.
	Rival Reason = "rival"
	// Alone: that server has stopped.
	Alone Reason = "alone"
	// Forked is the reason of a branch, and of the note that reveals it. See Timeline.Trunk.
	Forked Reason = "forked"
)

func (r Reason) valid() bool {
	return r != "" && strings.Trim(string(r), "abcdefghijklmnopqrstuvwxyz") == ""
}

// Range describes a stretch of the log.
type Range struct {
	// From is the end of the log before the stretch, and To is the end after it. FromRev and ToRev are the revisions there.
	From, To       drivers.End
	FromRev, ToRev int64
	// Earliest and Latest bound the times of the batches, in Unix milliseconds. Latest also covers the time at which the log was seen
	// to end at To.
	Earliest, Latest int64
}

// join extends r by the stretch that follows it.
func (r *Range) join(next Range) {
	r.To, r.ToRev, r.Earliest, r.Latest = next.To, next.ToRev, min(r.Earliest, next.Earliest), max(r.Latest, next.Latest)
}

// Last returns the moment at the end of the stretch.
func (r *Range) Last() Point { return Point{r.ToRev, time.UnixMilli(r.Latest)} }

// Object describes an object. Its name holds all fields but Size.
type Object struct {
	Store    StoreID
	Timeline TimelineID
	Kind     Kind
	// Range is complete for KindLog. A base has only To, ToRev and Latest. A claim has only ToRev and Latest, and a note
	// only To.
	Range
	// Number is the number of a claim or of a note, the index of a base's part, or how often a log object was merged.
	Number int64
	// Reason is set for a claim and for a note.
	Reason Reason
	// Settings is set for a note with the reason Writer.
	Settings Settings
	// Final marks the last part of a base.
	Final bool
	// Keys is the KeysOf the recipients that a base is encrypted to.
	Keys uint32
	// Tag is random, so that two writers never overwrite each other's objects. The parts of one base share it.
	Tag  uint32
	Size int64
}

func prefix(store StoreID, timeline TimelineID) string {
	return folder + store.String() + "/" + timeline.String() + "/"
}

// Name returns the object's name in the place.
func (o *Object) Name() string {
	name := prefix(o.Store, o.Timeline) + string(o.Kind)
	switch o.Kind {
	case KindClaim:
		return fmt.Sprintf("%s-%012d-%s-%d-%d-%08x", name, o.Number, o.Reason, o.ToRev, o.Latest, o.Tag)
	case KindNote:
		s := o.Settings
		return fmt.Sprintf("%s-%d-%s-%d-%d-%x-%d-%d-%08x-%08x", name, noteVersion, o.Reason, o.Number, o.To.Position, o.To.Batch,
			s.Interval.Milliseconds(), s.KeepFor.Milliseconds(), s.Keys, o.Tag)
	case KindBase:
		more := "more"
		if o.Final {
			more = "last"
		}
		return fmt.Sprintf("%s-%012d-%x-%d-%d-%08x-%08x-%05d-%s", name, o.To.Position, o.To.Batch, o.ToRev, o.Latest, o.Keys, o.Tag, o.Number, more)
	}
	return fmt.Sprintf("%s-%012d-%x-%d-%x-%d-%d-%d-%d-%d-%08x", name, o.From.Position, o.From.Batch, o.To.Position, o.To.Batch,
		o.FromRev, o.ToRev, o.Earliest, o.Latest, o.Number, o.Tag)
}

// parseName is the inverse of Object.Name. It returns false for any other name.
func parseName(name string) (*Object, bool) {
	f := fields(strings.Split(strings.ReplaceAll(strings.TrimPrefix(name, folder), "/", "-"), "-"))
	o := &Object{Store: StoreID(f.hex()), Timeline: TimelineID{f.int(), uint32(f.hex())}, Kind: Kind(f.next())}
	ok := true
	switch o.Kind {
	case KindClaim:
		o.Number, o.Reason, o.ToRev, o.Latest, o.Tag = f.int(), Reason(f.next()), f.int(), f.int(), uint32(f.hex())
		ok = o.Reason.valid()
	case KindNote:
		f.next() // the version
		o.Reason, o.Number, o.To = Reason(f.next()), f.int(), f.end()
		o.Settings, o.Tag = Settings{f.duration(), f.duration(), uint32(f.hex())}, uint32(f.hex())
		ok = o.Reason.valid()
	case KindBase:
		o.To, o.ToRev, o.Latest, o.Keys = f.end(), f.int(), f.int(), uint32(f.hex())
		o.Tag, o.Number, o.Final = uint32(f.hex()), f.int(), f.next() == "last"
	case KindLog:
		o.Kind = KindLog // the field would keep the whole name in memory
		o.Range = Range{f.end(), f.end(), f.int(), f.int(), f.int(), f.int()}
		o.Number, o.Tag = f.int(), uint32(f.hex())
		ok = o.From.Position < o.To.Position && o.FromRev <= o.ToRev
	default:
		ok = false
	}
	return o, ok && o.Name() == name
}

// fields are the parts of a name. Its methods ignore errors, because parseName compares its result with the name.
type fields []string

func (f *fields) next() (text string) {
	if len(*f) > 0 {
		text, *f = (*f)[0], (*f)[1:]
	}
	return text
}

func (f *fields) int() int64 {
	n, _ := strconv.ParseInt(f.next(), 10, 63) // leaves room for sums
	return n
}

func (f *fields) duration() time.Duration { return max(time.Duration(f.int())*time.Millisecond, 0) }

func (f *fields) hex() uint64 {
	n, _ := strconv.ParseUint(f.next(), 16, 64)
	return n
}

func (f *fields) end() drivers.End {
	end := drivers.End{Position: f.int()}
	id, _ := hex.DecodeString(f.next())
	copy(end.Batch[:], id)
	return end
}
