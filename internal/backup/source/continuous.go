package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/destination"
)

// continuous is the kind of a continuous backup.
type continuous struct {
	source     *Source
	listed     *archive.Catalog
	store      *archive.StoreBackup
	timeline   string // empty unless the user has chosen one
	identities []age.Identity
	notes      []string // of checkNewest, for each state
	warn       func(error)
	machine    machine.Machine
}

// FromListing returns the continuous backup in a place that the caller has listed. It does not use o.Name and o.Access.
// The Source needs no Close.
func FromListing(listed *archive.Catalog, o Options) (_ *Source, err error) {
	c := &continuous{listed: listed, timeline: strings.TrimSpace(o.Timeline), warn: o.warn, machine: o.Machine}
	if c.store, err = listed.Choose(cmp.Or(o.Store, o.DefaultStore)); err != nil {
		return nil, err
	}
	o.Kind = Continuous
	if err := o.Check(); err != nil {
		return nil, err
	}
	if c.identities, err = o.identities(); err != nil {
		return nil, err
	}
	c.source = &Source{Name: listed.Place().String(), Noun: "backup", kind: c}
	c.describe(c.source)
	return c.source, nil
}

// describe sets the histories and spans of s.
func (c *continuous) describe(s *Source) {
	s.Histories, s.Spans = nil, nil
	for _, t := range c.store.Timelines {
		h := historyOf(t)
		h.Own = true
		s.Histories = append(s.Histories, h)
		for _, span := range slices.Backward(t.Spans) {
			var bases []int64
			for _, b := range span.Bases {
				bases = append(bases, b.ToRev)
			}
			s.Spans = append(s.Spans, Span{Timeline: t.ID.String(), First: span.First, Last: span.Last, Bases: bases})
		}
	}
	s.Histories = append(s.Histories, s.neighbours...)
}

func historyOf(t *archive.Timeline) History {
	return History{Name: "timeline " + t.ID.String(), Began: t.Began.Revision, Reached: t.Reached.Revision, Points: t.Lineage.Points()}
}

func (c *continuous) open(ctx context.Context, at Moment, since int64) (*State, error) {
	at.Timeline = cmp.Or(at.Timeline, c.timeline)
	o := archive.OpenOptions{At: at, Identities: c.identities, Machine: c.machine}
	if since != 0 {
		o.Since = &Moment{Revision: since}
	}
	v, err := c.store.Open(ctx, o)
	if err != nil {
		return nil, err
	}
	c.describe(c.source) // Open may have found a branch, or listed the place again
	v.OnSlow(func(err error) {
		c.warn(fmt.Errorf("large lists will be slow: %w. Set TMPDIR to a directory with enough space for the store", err))
	})
	return &State{
		At: v.At, Store: v.Store, Timeline: v.Timeline.String(), Notes: slices.Concat(c.notes, v.Notes),
		Title:         fmt.Sprintf("%s of the store %s in %s", v.At, v.Store, c.source.Name),
		CompleteAfter: v.Base.Revision, TimedAfter: v.Base.Revision, Timed: true,
		log: v, view: v,
	}, nil
}

func (c *continuous) close() error { return nil }

// NewerSnapshotError means that a snapshot beside a continuous backup has writes that the backup lacks.
type NewerSnapshotError struct {
	// Place is the path or URL of the folder, with its slash.
	Place    string
	Snapshot destination.Snapshot
	// Timeline has the newest moment of the continuous backup.
	Timeline *archive.Timeline
}

func (e *NewerSnapshotError) Error() string {
	if e.Snapshot.Mark == destination.Buried || e.Snapshot.Revision <= e.Timeline.Head().Last.Revision {
		return fmt.Sprintf("the store was rolled back: its timeline %s reaches %s, but lacks the writes of the snapshot %s%s",
			e.Timeline.ID, e.Timeline.Head().Last, e.Place, e.Snapshot.Name())
	}
	return fmt.Sprintf("the snapshot %s%s has revision %d, so it is newer than the continuous backup, whose timeline %s ends at %s",
		e.Place, e.Snapshot.Name(), e.Snapshot.Revision, e.Timeline.ID, e.Timeline.Head().Last)
}

// CheckMoment returns an error if the zero Moment, or a time after the end of the source, passes over data that may be newer. See PassesOver.
// Only a revision, a timeline, a file or an earlier time shows that the caller means to leave newer data behind.
func (s *Source) CheckMoment(ctx context.Context, at Moment) error {
	isEarlier := slices.ContainsFunc(s.Spans, func(span Span) bool { return !at.Time.IsZero() && !at.Time.After(span.Last.Time) })
	if at.Revision != 0 || at.Timeline != "" || isEarlier {
		return nil
	}
	return s.kind.checkNewest(ctx)
}

// checkNewest returns an *archive.BuriedError or a *NewerSnapshotError if the place has data that the newest moment lacks.
func (c *continuous) checkNewest(ctx context.Context) error {
	if c.timeline != "" {
		return nil
	}
	t, err := c.store.Newest(ctx, c.identities)
	if err != nil {
		return err
	}
	all, err := Snapshots(ctx, c.listed.Place())
	switch {
	case errors.Is(err, destination.ErrForbidden):
		c.notes = []string{fmt.Sprintf("A snapshot may be newer than the continuous backup. These credentials cannot %v.", err)}
	case err != nil:
		return fmt.Errorf("look for newer snapshots: %w", err)
	}
	var newer *NewerSnapshotError
	for i, found := range c.standings(t, all) {
		switch b := all[i]; {
		case found.Lacked() && (newer == nil || b.Revision >= newer.Snapshot.Revision):
			newer = &NewerSnapshotError{c.listed.Place().String(), b, t}
		case found == standing.Foreign && i == len(all)-1:
			c.notes = []string{fmt.Sprintf("The last snapshot in this destination, %s, is of another store, and is not restored.", b.Name())}
		}
	}
	if newer != nil {
		return newer
	}
	return nil
}

// standings returns how each snapshot stands to the end of a timeline.
func (c *continuous) standings(t *archive.Timeline, snapshots []destination.Snapshot) []standing.Standing {
	var others []standing.Copy
	for _, store := range c.listed.Stores {
		if store.ID == c.store.ID {
			continue
		}
		for _, other := range store.Copies() {
			other.Timeline.OtherStore = true
			others = append(others, other)
		}
	}
	for _, b := range snapshots {
		others = append(others, backup.CopyOf(b))
	}
	all := c.store.Standings(t, others...)
	return all[len(all)-len(snapshots):]
}

// PassesOver reports whether an error of CheckMoment says that the place has other data that may be newer.
func PassesOver(err error) bool {
	return errors.As(err, new(*archive.BuriedError)) || errors.As(err, new(*NewerSnapshotError)) || errors.Is(err, archive.ErrContested)
}

// NewestWhole returns the newest timeline that has a span, or nil.
func NewestWhole(s *archive.StoreBackup) *archive.Timeline {
	if i := slices.IndexFunc(s.Timelines, func(t *archive.Timeline) bool { return t.Head() != nil }); i >= 0 {
		return s.Timelines[i]
	}
	return nil
}

// Contested reports whether a reader must choose a timeline.
func Contested(s *archive.StoreBackup) bool { return s.Timelines[0].Contested && len(s.Timelines) > 1 }
