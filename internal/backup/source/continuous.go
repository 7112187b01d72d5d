package source

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/machine"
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
