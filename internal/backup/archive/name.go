package archive

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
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

// noteVersion is the version of the names of notes. The first release of this format has no notes, and takes them for stray files.
const noteVersion = 1

// These are the reasons of notes, besides Forked. A reader ignores a reason that it does not know.
const (
	// Writer: the timeline's server has these Settings. The note with the highest number counts.
	Writer Reason = "writer"
	// Accepted: an operator has accepted the loss of the writes up to this end of the log.
	Accepted Reason = "accepted"
	// Contained: the server of another timeline has this end in its own log.
	Contained Reason = "contained"
	// LineageNoted: the note's content is the store's lineage at this end of the log. Its number is 0. See LineageAt.
	LineageNoted Reason = "lineage"
	// Cloned: two processes have written in one generation, so the timeline's lineage proves nothing.
	Cloned Reason = "cloned"
	// Retired: an operator has given up the whole store at this end of the log. See StoreBackup.Retired.
	Retired Reason = "retired"
	// Lost: an operator has accepted that objects were lost. The note's tag is the ID of that loss.
	Lost Reason = "lost"
	// Damaged: keelson backup verify has found a fault in an object. The tag is a hash of its name.
	Damaged Reason = "damaged"
	// DamageAccepted: an operator has accepted that an object is damaged, or that the chain has a break. The tag is as for Damaged.
	DamageAccepted Reason = "excused"
	// Differs: keelson backup verify has found that the timeline's newest keys differ from the server's.
	Differs Reason = "differs"
	// Probe: the server has tested whether it can write. It removes the note at once.
	Probe Reason = "probe"
)

// Settings are those of a timeline's server that other servers must respect.
type Settings struct {
	// Interval is the longest wait before an upload. KeepFor is how far back the backup must reach; 0 means for ever.
	Interval, KeepFor time.Duration
	// Keys is the KeysOf the recipients.
	Keys uint32
}

// Outlasts reports whether s keeps moments for longer than a retention does.
func (s Settings) Outlasts(keepFor time.Duration) bool {
	return keepFor != 0 && (s.KeepFor == 0 || s.KeepFor > keepFor)
}

// MostKept returns the noted settings with the longest retention. Clones may have noted several. It returns false if there is no note.
func (t *Timeline) MostKept() (most Settings, known bool) {
	for _, o := range t.Notes {
		if o.Reason == Writer && (!known || !most.Outlasts(o.Settings.KeepFor)) {
			most, known = o.Settings, true
		}
	}
	return most, known
}

// Settings returns those of the timeline's last server. It returns false if that server has left no note.
func (t *Timeline) Settings() (Settings, bool) {
	for _, o := range slices.Backward(t.Notes) {
		if o.Reason == Writer {
			return o.Settings, true
		}
	}
	return Settings{}, false
}

// Encrypted reports whether the timeline's last server encrypted its objects.
func (t *Timeline) Encrypted() bool {
	s, _ := t.Settings()
	return s.Keys != 0 || len(t.Bases) > 0 && t.Bases[len(t.Bases)-1].Parts[0].Keys != 0
}

// End returns the end of the log that the timeline leads to.
func (t *Timeline) End() drivers.End {
	switch head := t.Head(); {
	case head != nil:
		return head.End
	case t.Trunk != nil:
		return t.Logs[len(t.Logs)-1].To
	}
	return drivers.End{}
}

// NotesWith returns the timeline's notes with this reason, sorted by number.
func (t *Timeline) NotesWith(reason Reason) (notes []*Object) {
	for _, o := range t.Notes {
		if o.Reason == reason {
			notes = append(notes, o)
		}
	}
	return notes
}

// Noted reports whether a note with this reason has the timeline's end. So a note stops counting when the timeline goes on.
func (t *Timeline) Noted(reason Reason) bool {
	return slices.ContainsFunc(t.Notes, func(o *Object) bool { return o.Reason == reason && o.To == t.End() })
}

// NewNote returns the next note of a timeline. Store it with Timeline.PutNote.
func (s *StoreBackup) NewNote(t *Timeline, reason Reason) *Object {
	o := &Object{Store: s.ID, Timeline: t.ID, Kind: KindNote, Reason: reason, Number: 1, Tag: rand.Uint32()}
	if t.Trunk != nil {
		o.Timeline = t.Trunk.ID
	}
	if n := len(t.Notes); n > 0 {
		o.Number += t.Notes[n-1].Number
	}
	o.To = t.End()
	return o
}

// PutNote stores a note in a place, and adds it to the timeline.
func (t *Timeline) PutNote(ctx context.Context, place destination.Target, o *Object) error {
	err := place.PutObject(ctx, o.Name(), Encode(o, nil))
	if err == nil {
		t.Notes = append(slices.Clip(t.Notes), o)
	}
	return err
}

// A timeline knows its lineage from plain notes, or not at all. So a server without the secret key can tell which writes a timeline has.
//
// A note with the reason LineageNoted has the store's lineage at its end of the log, as one plain block. It is stored before the object
// that leads to that end. The batch ID in the name of a timeline's last object says which generation the timeline is in. So the notes of
// a clone are never taken for its own, and a batch of an earlier release fits no note.

// LineageAt is the content of such a note: a store's lineage at a revision. The zero value says nothing.
type LineageAt struct {
	Lineage  *lineage.Lineage
	Revision int64
}

// Encode returns the note for an end of the log, and its bytes.
func (n LineageAt) Encode(store StoreID, timeline TimelineID, end drivers.End) (*Object, []byte) {
	o := &Object{Store: store, Timeline: timeline, Kind: KindNote, Reason: LineageNoted, Range: Range{To: end}, Tag: rand.Uint32()}
	data := n.Lineage.Encode()
	p := &Piece{metas: data}
	p.To.Position, p.ToRev = 1, n.Revision // earlier releases check that a piece has entries
	p.Metas, p.Values = block{int64(len(data)), int64(len(data)), xxhash.Sum64(data)}, block{Sum: xxhash.Sum64(nil)}
	return o, Encode(o, []*Piece{p})
}

// At returns what the note says of a later end of the log: that a client has made the last revision, if that is a new one. If that is
// wrong, the end needs a note of its own.
func (n LineageAt) At(revision int64) *lineage.Lineage {
	switch {
	case revision == n.Revision:
		return n.Lineage
	case n.Lineage.Current().ID == 0:
		return nil
	}
	return n.Lineage.At(lineage.Tally{Revision: revision, Settings: n.Lineage.Tally.Settings})
}

// LineageNote returns the note that stands for the end of the timeline, or nil.
func (t *Timeline) LineageNote() (best *Object) {
	end := t.End()
	for _, o := range t.Notes {
		switch {
		case o.Reason != LineageNoted || end.Position == 0:
		case o.To == end:
			return o
		case o.To.Position >= end.Position:
			// The object that this note precedes has not arrived.
		case lineage.GenerationOf(o.To.Batch) != lineage.GenerationOf(end.Batch):
			// The note is of an earlier generation, or of a clone.
		case best == nil || o.To.Position > best.To.Position:
			best = o
		}
	}
	return best
}

// lineageNotes has the content of notes, by name. A damaged note says nothing.
type lineageNotes map[string]LineageAt

// readLineages sets the lineage of each timeline. It takes what it can from known, and returns the notes that it has used.
// The error is fs.ErrNotExist if a note has been replaced since the listing. All other timelines have their lineage then.
func (c *Catalog) readLineages(ctx context.Context, known lineageNotes) (used lineageNotes, gone error) {
	used = lineageNotes{}
	for _, s := range c.Stores {
		for _, t := range s.Timelines {
			o := t.LineageNote()
			if o == nil || len(t.NotesWith(Cloned)) > 0 {
				continue
			}
			noted, ok := known[o.Name()]
			if !ok {
				var err error
				if noted, err = readLineageNote(ctx, c.place, o); errors.Is(err, fs.ErrNotExist) {
					gone = err
					continue
				} else if err != nil {
					return nil, err
				}
			}
			used[o.Name()], t.Lineage = noted, noted.At(t.revision())
		}
	}
	return used, gone
}

func readLineageNote(ctx context.Context, place destination.Target, o *Object) (LineageAt, error) {
	if o.Size > 2*lineage.MaxBytes {
		return LineageAt{}, nil
	}
	pieces, err := ReadPieces(ctx, place, o)
	if IsBad(err) && !errors.Is(err, fs.ErrNotExist) {
		return LineageAt{}, nil // keelson backup verify reports it
	}
	if len(pieces) != 1 {
		return LineageAt{}, err
	}
	return LineageAt{lineage.Decode(pieces[0].metas), pieces[0].ToRev}, nil
}

// revision returns the revision at the End of a timeline that has one.
func (t *Timeline) revision() int64 {
	if head := t.Head(); head != nil {
		return head.Last.Revision
	}
	return t.Logs[len(t.Logs)-1].ToRev
}

// Ends returns the ends of the log that the names show on the way to the timeline's end, the last first.
func (t *Timeline) Ends() (ends []drivers.End) {
	logs := t.Logs
	if head := t.Head(); head != nil {
		logs, ends = head.Logs, []drivers.End{head.Bases[0].To}
	}
	for _, o := range logs {
		ends = append(ends, o.To)
	}
	slices.Reverse(ends)
	return ends
}
