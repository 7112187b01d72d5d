package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/host/catalog"
)

// cleanupTime bounds the cleanup after a failure, which goes on when the caller has left.
const cleanupTime = time.Minute

// purged returns the tombstone of a store, in which all locations are due.
func purged(e *catalog.Entry) *catalog.Entry {
	next := &catalog.Entry{Name: e.Name, ID: e.ID, State: catalog.Deleted, Retired: slices.Clone(e.Retired), Reviewed: e.Reviewed}
	if e.Location != "" {
		next.Retired = append(next.Retired, catalog.Retired{Location: e.Location})
	}
	for i := range next.Retired {
		next.Retired[i].Due = true
	}
	return next
}

// aged returns an entry in which everything that has expired is due. It returns e if there is nothing new.
func aged(e *catalog.Entry, now time.Time) *catalog.Entry {
	if e == nil {
		return nil
	}
	if e.OneCopyDamaged {
		e = edited(e) // so that it is written again
	}
	// The catalog has lost a change, such as a resume or a restore. What looks expired here may be the store's current data.
	if e.WentBack != nil {
		return e
	}
	// A time from a clock that was not set yet looks decades old, and would expire at once. It gets its day from now on.
	if walltime.Undated(e.DeletedAt.UnixMilli(), now.UnixMilli()) {
		e = edited(e)
		e.DeletedAt = now
	}
	if e.State == catalog.Deleted && !tombstone(e) && now.Sub(e.DeletedAt) >= catalog.KeepDeleted {
		e = purged(e)
	}
	for i, r := range e.Retired {
		if walltime.Undated(r.Since.UnixMilli(), now.UnixMilli()) {
			e = edited(e)
			e.Retired[i].Since = now
			continue
		}
		// After this time nobody fills a location any more.
		if (r.Filling || !r.Due) && now.Sub(r.Since) >= catalog.KeepDeleted {
			e = edited(e)
			e.Retired[i].Due, e.Retired[i].Filling = true, false
		}
	}
	return e
}

// Sweep drops the deleted stores and the retired locations that have expired, and what an interrupted change has left. It also writes an
// entry again if one of its two copies is damaged.
func (s *Service) Sweep(ctx context.Context) error {
	all, err := s.catalog.Read(ctx, 0)
	if err != nil {
		return err
	}
	var errs []error
	for name, e := range all.Stores {
		// The local clock only chooses the candidates. The catalog's clock decides.
		hasExpired := aged(e, time.Now()) != e
		hasLeftovers := slices.ContainsFunc(e.Retired, func(r catalog.Retired) bool { return r.Due && !r.Filling })
		if !hasExpired && !hasLeftovers {
			continue
		}
		if e.OneCopyDamaged {
			s.logger.Warn("one of the two copies of a store's entry in the catalog is damaged, and is written again; check the disk", "store", name)
		}
		l, err := s.catalog.Update(ctx, name, func(all *catalog.Listing, now time.Time) (*catalog.Entry, error) {
			return aged(all.Stores[name], now), nil
		})
		if err == nil {
			err = s.dropDue(ctx, l, name)
		}
		errs = append(errs, err)
		if ctx.Err() != nil {
			break
		}
	}
	return errors.Join(errs...)
}

// dropDue drops the due locations of an entry in l. It first waits for all hosts, because one that has not seen l may still serve those
// data. A location that may still be filled stays listed, or else the data that arrive there later would never be dropped.
func (s *Service) dropDue(ctx context.Context, l *catalog.Listing, name string) error {
	e := l.Stores[name]
	if e == nil {
		return nil
	}
	if err := s.publish(ctx, l); err != nil {
		return err
	}
	var errs []error
	var dropped []string
	for _, r := range e.Retired {
		if !r.Due {
			continue
		}
		if err := s.host.Drop(ctx, r.Location); err != nil {
			errs = append(errs, fmt.Errorf("dropping %s: %w", r.Location, err))
			continue
		}
		s.log(ctx, "dropped data of a store", name, "location", r.Location)
		if !r.Filling {
			dropped = append(dropped, r.Location)
		}
	}
	_, err := s.catalog.Update(ctx, name, func(all *catalog.Listing, _ time.Time) (*catalog.Entry, error) {
		return without(all.Stores[name], dropped), nil
	})
	if err = errors.Join(append(errs, err)...); err != nil {
		return status.Errorf(codes.Unavailable, "data of the store %q may be left, and the hosts try again every few minutes: %v", name, err)
	}
	return nil
}

// without returns an entry that does not list some locations, or nil if it has no location left.
func without(e *catalog.Entry, locations []string) *catalog.Entry {
	gone := func(r catalog.Retired) bool { return slices.Contains(locations, r.Location) }
	if e == nil || !slices.ContainsFunc(e.Retired, gone) {
		return e
	}
	e = edited(e)
	e.Retired = slices.DeleteFunc(e.Retired, gone)
	if e.Location == "" && len(e.Retired) == 0 {
		return nil
	}
	if slices.Contains(locations, e.Replacing.Location) {
		e.Replacing = catalog.Replacing{} // a day after a crash. The store stays suspended
	}
	return e
}

// abandon gives up a location that the caller has stopped filling, and ends its replacement. It returns cause.
// But a switch may have failed only in appearance. If the store has used the location, abandon keeps it, and returns a listing and no error.
func (s *Service) abandon(ctx context.Context, name, location string, cause error) (*catalog.Listing, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTime)
	defer cancel()
	var used, listed bool
	l, err := s.catalog.Update(ctx, name, func(all *catalog.Listing, _ time.Time) (*catalog.Entry, error) {
		e := all.Stores[name]
		if e == nil {
			return nil, nil
		}
		i := slices.IndexFunc(e.Retired, func(r catalog.Retired) bool { return r.Location == location })
		listed = i >= 0
		// The switch may have succeeded, and another replacement may have retired the location since. Clients have written there then.
		retiredAfterUse := listed && !e.Retired[i].Filling && !e.Retired[i].Due
		used = e.Location == location || retiredAfterUse
		if used || !listed {
			return e, nil
		}
		e = edited(e)
		e.Retired[i].Due, e.Retired[i].Filling = true, false
		if e.Replacing.Location == location {
			e.State, e.Replacing = e.Replacing.Former, catalog.Replacing{}
		}
		return e, nil
	})
	switch {
	case err == nil && used:
		return l, nil
	case err == nil && listed:
		err = s.dropDue(ctx, l, name)
	case err == nil: // no entry lists the location any more, so no sweep would find it
		err = s.host.Drop(ctx, location)
	case cause != nil: // the catalog may have the switch, so the data must stay
		cause = fmt.Errorf(`%w. The outcome is unknown: see "keelson store show %s"`, cause, name)
	}
	if err != nil {
		s.logger.Warn("cannot clean up after an unfinished change of a store", "store", name, "location", location, "error", err)
	}
	return nil, unavailable(cause)
}
