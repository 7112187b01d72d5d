package admin

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/host/catalog"
)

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
