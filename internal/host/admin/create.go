package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// Create implements keelson.v1.Stores. Each call fills a location of its own, and the first to finish wins.
func (s *Service) Create(ctx context.Context, r *adminpb.StoreCreateRequest) (*adminpb.StoreChangeResponse, error) {
	want, err := withSettings(&catalog.Entry{Name: r.Name, ID: catalog.NewID(r.Name), State: catalog.Creating}, r.Settings, allFields)
	if err != nil {
		return nil, err
	}
	location, state := want.ID, catalog.Active
	if r.Suspended {
		state = catalog.Suspended
	}
	l, err := s.update(ctx, r.Name, func(all *catalog.Listing, now time.Time) (*catalog.Entry, error) { return s.reserve(want, all, now) })
	if err != nil {
		return nil, err
	}
	e, made := l.Stores[r.Name], false
	if e.State == catalog.Creating {
		if l, err = s.fillNew(ctx, e, location, state); err != nil {
			return nil, err
		}
		e = l.Stores[r.Name]
		if e.Location == location {
			made = true
			s.log(ctx, "created a store", r.Name, "id", e.ID, "changes", strings.Join(differences(new(catalog.Entry), e), "; "))
		} else {
			_, _ = s.abandon(ctx, r.Name, location, nil) // another call has won
		}
	}
	resp := &adminpb.StoreChangeResponse{Store: s.describe(e), Changed: made}
	if !made {
		resp.Previous = resp.Store
	}
	return resp, s.publish(ctx, l)
}

// reserve returns the entry for a store that is to be created, with want.ID as a location to fill. A finished store stays as it is.
func (s *Service) reserve(want *catalog.Entry, all *catalog.Listing, now time.Time) (*catalog.Entry, error) {
	e := all.Stores[want.Name]
	switch {
	case e == nil || tombstone(e):
		next := edited(want)
		next.Created = now
		if e != nil { // the tombstone's data must still be dropped
			next.Retired, next.Reviewed = e.Retired, e.Reviewed
		}
		// Check skips what an existing entry already has, and a tombstone has no clients.
		return withFilling(next, want.ID, now), s.check(new(catalog.Entry), next, all.With(want.Name, nil), now)
	case e.State == catalog.Deleted, e.State == catalog.Damaged, e.Recovering:
		return nil, wrongState(e)
	}
	if list := differences(e, want); len(list) > 0 {
		remedy := `use "keelson store set" to change them`
		if e.State == catalog.Creating {
			remedy = "it is not finished, so delete it first"
		}
		return nil, status.Errorf(codes.AlreadyExists, "the store %q exists with other settings: %s. This would change %s", e.Name, remedy, strings.Join(list, "; "))
	}
	if e.State == catalog.Creating {
		return withFilling(e, want.ID, now), nil
	}
	return e, nil
}

// fillAndSwitch calls fill to make data at next.Location, and then changes the store's entry by switchTo. The entry must list that location
// as being filled. After a failure the new data are dropped.
func (s *Service) fillAndSwitch(ctx context.Context, next *catalog.Entry, fill filler, switchTo edit) (*catalog.Listing, error) {
	name, location := next.Name, next.Location
	if err := fill(ctx, next); err != nil {
		return s.abandon(ctx, name, location, err)
	}
	l, err := s.update(ctx, name, switchTo)
	if err != nil {
		return s.abandon(ctx, name, location, err)
	}
	return l, nil
}

// filler makes durable data at next.Location.
type filler = func(ctx context.Context, next *catalog.Entry) error

// fillNew makes the data of a new store. It returns a listing in which the store is finished, perhaps by another call.
func (s *Service) fillNew(ctx context.Context, reserved *catalog.Entry, location string, state catalog.State) (*catalog.Listing, error) {
	makeEmpty := func(ctx context.Context, next *catalog.Entry) error {
		if err := s.host.Make(ctx, next); err != nil {
			return fmt.Errorf("making the data of the store %q: %w", next.Name, err)
		}
		return nil
	}
	return s.fillAndSwitch(ctx, at(reserved, location), makeEmpty, func(all *catalog.Listing, now time.Time) (*catalog.Entry, error) {
		e := all.Stores[reserved.Name]
		deleted := e == nil || e.ID != reserved.ID || e.State == catalog.Deleted
		switch {
		case deleted, e.State == catalog.Creating && !filling(e, location): // a sweep may have dropped the location
			return nil, status.Errorf(codes.Aborted, "the store %q was deleted while it was being created", reserved.Name)
		case e.State == catalog.Creating:
			return switched(e, location, state, now), nil
		default: // another call has finished the store
			return e, nil
		}
	})
}

// Replace gives a store other data. It suspends the store on all hosts, and calls fill, which must make durable data at next.Location.
// Then it switches to that location, and gives the store its former state. The old data are kept for catalog.KeepDeleted.
//
// After an error the store has its old data, unless the error says that the change is saved or its outcome unknown. After a crash the
// store stays suspended until it is resumed or replaced again. Replace fails if one of these happens while it runs.
func (s *Service) Replace(ctx context.Context, name string, fill filler) error {
	location := catalog.NewID(name)
	l, err := s.update(ctx, name, func(all *catalog.Listing, now time.Time) (*catalog.Entry, error) {
		e, err := find(all, name)
		if err != nil {
			return nil, err
		}
		if e.State != catalog.Active && e.State != catalog.Suspended {
			return nil, wrongState(e)
		}
		e = edited(withFilling(e, location, now))
		e.State, e.Replacing = catalog.Suspended, catalog.Replacing{Location: location, Former: cmp.Or(e.Replacing.Former, e.State)}
		return e, nil
	})
	if status.Code(err) == codes.Unavailable {
		_, err = s.abandon(ctx, name, location, err) // the store may have been suspended
	}
	if err != nil {
		return err
	}
	old := l.Stores[name]
	s.log(ctx, "suspended a store to replace its data", name, "id", old.ID, "location", location)
	// A host that still served the old data would acknowledge writes that the new data lack.
	fillWhenSuspended := func(ctx context.Context, next *catalog.Entry) error {
		if err := s.await(ctx, l); err != nil {
			return err
		}
		return fill(ctx, next)
	}
	l, err = s.fillAndSwitch(ctx, at(old, location), fillWhenSuspended, func(all *catalog.Listing, now time.Time) (*catalog.Entry, error) {
		switch e := all.Stores[name]; {
		case e != nil && e.Location == location: // the callback runs again, and finds its own change
			return e, nil
		case e != nil && e.Replacing.Location == location && filling(e, location):
			return switched(e, location, e.Replacing.Former, now), nil
		}
		// A store that was resumed has taken writes since, and the switch would lose them.
		return nil, status.Errorf(codes.Aborted, "the new data is not used: the store %q was resumed, deleted or given other data meanwhile", name)
	})
	if err != nil {
		s.log(ctx, "the replacement of a store's data has failed", name, "id", old.ID, "error", err)
		return err
	}
	s.log(ctx, "replaced the data of a store", name, "id", old.ID, "location", location, "retired", old.Location)
	defer s.host.Resumed(name)
	return s.publish(ctx, l)
}

// at returns the entry of an active store at a location that is being filled.
func at(e *catalog.Entry, location string) *catalog.Entry {
	e = edited(e)
	e.Location, e.State, e.Retired, e.Replacing = location, catalog.Active, nil, catalog.Replacing{}
	return e
}

// filling reports whether a location is being filled, and may still become the store's.
func filling(e *catalog.Entry, location string) bool {
	return slices.ContainsFunc(e.Retired, func(r catalog.Retired) bool { return r.Location == location && r.Filling && !r.Due })
}

// withFilling returns an entry that lists a location as being filled. That is stored before any data are made there, so that a sweep finds
// what a crash has left.
func withFilling(e *catalog.Entry, location string, now time.Time) *catalog.Entry {
	if !e.HasRetired(location) {
		e = edited(e)
		e.Retired = append(e.Retired, catalog.Retired{Location: location, Since: now, Filling: true})
	}
	return e
}

// switched returns an entry that uses a location. The data there must be complete and durable, because clients get them from now on. The
// old location stays for catalog.KeepDeleted, so that a wrong restore can be undone.
func switched(e *catalog.Entry, location string, state catalog.State, now time.Time) *catalog.Entry {
	e = edited(e)
	e.Retired = slices.DeleteFunc(e.Retired, func(r catalog.Retired) bool { return r.Location == location })
	if e.Location != "" {
		e.Retired = append(e.Retired, catalog.Retired{Location: e.Location, Since: now})
	}
	e.Location, e.State, e.Replacing = location, state, catalog.Replacing{}
	return refilled(e, now)
}

// Recreate makes a store again from a saved entry, with its ID and its state. It calls fill, which must make durable data at
// next.Location. Until then the store admits nobody, and Create cannot finish it with empty data.
func (s *Service) Recreate(ctx context.Context, saved *catalog.Entry, fill filler) error {
	name, location := saved.Name, catalog.NewID(saved.Name)
	_, err := s.update(ctx, name, func(all *catalog.Listing, now time.Time) (*catalog.Entry, error) {
		next := edited(saved)
		next.Location, next.State, next.Recovering, next.Past = "", catalog.Creating, true, nil
		if e := all.Stores[name]; e != nil {
			next.Retired, next.Reviewed = e.Retired, e.Reviewed
		}
		return withFilling(next, location, now), s.CheckRecreate(saved, all)
	})
	if err != nil {
		return err
	}
	l, err := s.fillAndSwitch(ctx, at(saved, location), fill, func(all *catalog.Listing, now time.Time) (*catalog.Entry, error) {
		e := all.Stores[name]
		if e != nil && e.Location == location { // the callback runs again, and finds its own change
			return e, nil
		}
		stillOurs := e != nil && e.Recovering && e.ID == saved.ID && filling(e, location)
		if !stillOurs {
			return nil, status.Errorf(codes.Aborted, "the store %q was deleted or recovered by another command meanwhile", name)
		}
		e = switched(e, location, saved.State, now)
		e.Recovering, e.Past = false, saved.Past
		if e.State == catalog.Deleted {
			e.DeletedAt = now // the backup has no time of the deletion, so the store is kept for another day
		}
		return e, nil
	})
	if err != nil {
		return err
	}
	s.log(ctx, "recovered a store", name, "id", saved.ID, "location", location)
	defer s.host.Resumed(name)
	return s.publish(ctx, l)
}

// CheckRecreate returns an error if a saved entry's name or clients are taken. An expired certificate or a missing key is no obstacle.
func (s *Service) CheckRecreate(saved *catalog.Entry, all *catalog.Listing) error {
	switch e := all.Stores[saved.Name]; {
	case e == nil, tombstone(e), e.Recovering:
	case e.State == catalog.Damaged:
		return status.Errorf(codes.FailedPrecondition, "the host's entry of this store is damaged. Its data is untouched, and may be newer than "+
			`the backup. To use the data of the backup, run "keelson store delete --forget %s", and recover again`, e.Name)
	case e.WentBack != nil: // its purge would be backed up, and leave nothing to recover
		return status.Errorf(codes.FailedPrecondition, `the host holds this store, because the catalog went back: see "keelson store show %s"`, e.Name)
	default:
		return status.Errorf(codes.AlreadyExists, `the host has a store of this name that differs from the backup's. To drop it, run `+
			`"keelson store delete --purge %s", and recover again. To keep it, run "keelson store accept %[1]s"`, saved.Name)
	}
	checked := edited(saved)
	if checked.ServerKey == "" {
		checked.ServerNames, checked.ServerCert = nil, ""
	}
	if err := catalog.Check(checked, all.With(saved.Name, nil), s.host.Trust()); err != nil {
		return invalid(err)
	}
	return nil
}
