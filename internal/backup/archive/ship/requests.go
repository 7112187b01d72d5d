package ship

import (
	"context"
	"errors"
	"io/fs"
	"math/rand/v2"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
)

// Package audit sees the backup through listings, and asks for work ahead of its time through requests. The exported methods are safe
// for concurrent use.

// Listing is the catalog of the place, and how it compares with what this server had uploaded before the listing began.
type Listing struct {
	Began   time.Time
	Catalog *archive.Catalog
	// Timeline and Uploaded are the end of the uploads. They are zero if the uploader has not found its chain yet.
	Timeline archive.TimelineID
	Uploaded archive.Point
	// Own is the listed timeline. It is nil unless its chain reaches that end.
	Own *archive.Timeline
}

func (s *Shipper) newListing(began time.Time, catalog *archive.Catalog, c *cursor) *Listing {
	v := &Listing{Began: began, Catalog: catalog}
	if c == nil {
		return v
	}
	v.Timeline = c.timeline
	v.Uploaded = archive.Point{Revision: c.rev, Time: s.wall()}
	v.Own = c.in(catalog.Store(c.store))
	// Without its note the timeline's lineage is unknown to a restore. The uploader stores the note again.
	if v.Own != nil && v.Own.LineageNote() == nil && s.source.Store.Index().Lineage() != nil {
		s.update(func(st *state) { st.noteLost = true })
	}
	return v
}

// in returns the cursor's timeline, if its chain reaches the cursor. The store may be nil.
func (c *cursor) in(store *archive.StoreBackup) *archive.Timeline {
	if store == nil {
		return nil
	}
	t := store.Timeline(c.timeline)
	if t == nil || t.Head() == nil || t.Head().End.Position < c.end.Position {
		return nil
	}
	return t
}

// Listings has the keeper's listings, whose catalogs the receiver must not change. Nil means that the last one is out of date.
// A value replaces an unread one.
func (s *Shipper) Listings() <-chan *Listing { return s.listings }

func (s *Shipper) publish(v *Listing) {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case <-s.listings:
	default:
	}
	s.listings <- v
}

// ListNow lists the place now.
func (s *Shipper) ListNow(ctx context.Context) (*Listing, error) {
	began, c := time.Now(), s.current().cursor
	s.lister.ForgetNotes()
	catalog, err := s.list(ctx)
	if err != nil {
		return nil, err
	}
	v := s.newListing(began, catalog, c)
	if c != nil && v.Own == nil {
		s.vanished()
	}
	return v, nil
}

// vanished is called when a listing lacks objects that this server has uploaded. The uploader then looks for the end of its chain again.
func (s *Shipper) vanished() {
	if s.source.Vanished != nil {
		s.source.Vanished()
	}
	s.update(func(st *state) {
		st.cursor = nil
		st.provenAt = time.Time{}
	})
}

// Review brings the condition buried_writes up to date, and may store notes. The argument is a result of ListNow whose Own is set.
func (s *Shipper) Review(ctx context.Context, v *Listing) error {
	ix, err := s.source.Store.Linearizable(ctx)
	if err != nil {
		return err
	}
	noted := v.Own.Lineage
	defer func() { v.Own.Lineage = noted }() // a restore knows only the notes
	return s.reviewBuried(ctx, v.Catalog.Store(archive.StoreIDOf(ix)), v.Own, ix)
}

// Probe tests whether the folder of a timeline can be written.
func (s *Shipper) Probe(ctx context.Context, timeline archive.TimelineID) error {
	return Probe(ctx, s.opts.Place, s.storeID(), timeline)
}

// Probe is Shipper.Probe for a server without a store.
func Probe(ctx context.Context, place destination.Target, store archive.StoreID, timeline archive.TimelineID) error {
	o := &archive.Object{Store: store, Timeline: timeline, Kind: archive.KindNote, Reason: archive.Probe, Tag: rand.Uint32()}
	if err := place.PutObject(ctx, o.Name(), archive.Encode(o, nil)); err != nil {
		return err
	}
	_ = place.RemoveObject(ctx, o.Name()) // the keeper removes a note that stays
	return nil
}

// request asks the uploader or the keeper for work. The work goes on if the caller stops waiting.
type request struct {
	asked time.Time
	done  chan error // capacity 1
}

func send(ctx context.Context, to chan<- request) error {
	e := request{time.Now(), make(chan error, 1)}
	select {
	case to <- e:
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case err := <-e.done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Flush uploads what the backup lacks.
func (s *Shipper) Flush(ctx context.Context) error { return send(ctx, s.flushes) }

// Resume is like Flush, but first looks for the chain as a starting server does.
func (s *Shipper) Resume(ctx context.Context) error {
	s.relist()
	return s.Flush(ctx)
}

// Rebase takes a base, so that the newest moment needs none of the present objects.
func (s *Shipper) Rebase(ctx context.Context) error { return send(ctx, s.rebases) }

// StandBy brings the condition backup_not_shared up to date.
func (s *Shipper) StandBy(ctx context.Context) error { return send(ctx, s.standbys) }

// serveRequests serves requests until the next round. It returns false if ctx ends first. A request does not bring the next round
// forward, because the sources of a merged object must stay for the time between two rounds.
func (k *keeper) serveRequests(ctx context.Context, pause time.Duration) bool {
	over := time.After(pause)
	for {
		select {
		case <-ctx.Done():
			return false
		case <-over:
			return true
		case e := <-k.rebases:
			e.done <- k.takeBaseSince(ctx, e.asked)
		case e := <-k.standbys:
			began := time.Now()
			catalog, err := k.list(ctx)
			if err == nil && !k.source.InCharge() {
				err = k.standBy(ctx, catalog, began)
			}
			e.done <- err
		}
	}
}

func (k *keeper) takeBaseSince(ctx context.Context, asked time.Time) error {
	switch {
	case k.based.After(asked):
		return nil
	case time.Now().Before(k.nextBase):
		return errors.Join(errors.New("a new base is needed"), k.baseFailure)
	}
	return k.takeBase(ctx)
}

// Lag returns the age of the oldest acknowledged write that the uploads may lack. It returns false if nothing has measured that.
func (s *Shipper) Lag() (time.Duration, bool) {
	st, m := s.current(), s.now()
	if st.caughtUp(m.index) {
		return m.hidden, true
	}
	return time.Since(st.provenAt) + st.hidden + time.Millisecond, !st.provenAt.IsZero() // views round down to milliseconds
}

// Failure returns the error of the last upload, or nil.
func (s *Shipper) Failure() error { return s.current().failure }

// Options returns the argument of New.
func (s *Shipper) Options() Options { return s.opts }

// Check is archive.Check. If the object is missing, the next listing takes no name from memory.
func (s *Shipper) Check(ctx context.Context, o *archive.Object, wholeBytes int64) error {
	err := archive.Check(ctx, s.opts.Place, o, wholeBytes)
	if errors.Is(err, fs.ErrNotExist) {
		s.lister.Changed(o)
	}
	return err
}
