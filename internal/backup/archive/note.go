package archive

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
)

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
func (t *Timeline) PutNote(ctx context.Context, place backup.Target, o *Object) error {
	err := place.PutObject(ctx, o.Name(), Encode(o, nil))
	if err == nil {
		t.Notes = append(slices.Clip(t.Notes), o)
	}
	return err
}
