package admin

import (
	"context"
	"errors"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// forgotMessage is for the one change that a damaged store allows. Its data stay, because their location is unknown.
const forgotMessage = "forgot a damaged store"

// change edits the entry of an existing store, logs message if that changes anything, and waits for all hosts.
func (s *Service) change(ctx context.Context, name, message string, fn func(*catalog.Entry, *catalog.Listing, time.Time) (*catalog.Entry, error)) (*adminpb.StoreChangeResponse, error) {
	var before, after *catalog.Entry
	l, err := s.update(ctx, name, func(all *catalog.Listing, now time.Time) (*catalog.Entry, error) {
		e, err := find(all, name)
		if err != nil {
			if after != nil && tombstone(after) { // the callback runs again after a lost connection, and finds its own purge
				return all.Stores[name], nil
			}
			return nil, err
		}
		if e.State == catalog.Damaged && message != forgotMessage {
			return nil, wrongState(e)
		}
		next, err := fn(e, all, now)
		if err == nil && next != e {
			// A change by an operator keeps the hold from ending by itself when the lost entry comes back.
			if next.WentBack != nil {
				hold := *next.WentBack
				hold.Edited, next.WentBack = true, &hold
			}
			before, after = e, next
		}
		return next, err
	})
	if err != nil {
		return nil, err
	}
	resp := &adminpb.StoreChangeResponse{Store: s.describe(l.Stores[name]), Changed: before != nil}
	if resp.Previous = resp.Store; resp.Changed {
		resp.Previous = s.describe(before)
		args := []any{"id", before.ID}
		if list := differences(before, after); len(list) > 0 && !tombstone(after) {
			args = append(args, "changes", strings.Join(list, "; "))
		}
		s.log(ctx, message, name, args...)
	}
	return resp, s.publish(ctx, l)
}

// Set implements keelson.v1.Stores.
func (s *Service) Set(ctx context.Context, r *adminpb.StoreSetRequest) (*adminpb.StoreChangeResponse, error) {
	if len(r.Fields) == 0 {
		return nil, invalid(errors.New("the request names no setting"))
	}
	return s.change(ctx, r.Name, "changed a store", func(e *catalog.Entry, all *catalog.Listing, now time.Time) (*catalog.Entry, error) {
		if e.State == catalog.Creating {
			return nil, wrongState(e)
		}
		next, err := withSettings(e, r.Settings, r.Fields)
		if err != nil || len(differences(e, next)) == 0 {
			return e, err
		}
		return next, s.check(e, next, all, now)
	})
}

// Suspend implements keelson.v1.Stores.
func (s *Service) Suspend(ctx context.Context, r *adminpb.StoreRequest) (*adminpb.StoreChangeResponse, error) {
	return s.change(ctx, r.Name, "suspended a store", func(e *catalog.Entry, _ *catalog.Listing, _ time.Time) (*catalog.Entry, error) {
		next := edited(e)
		switch {
		case e.State == catalog.Active:
			next.State = catalog.Suspended
		case e.State != catalog.Suspended:
			return nil, wrongState(e)
		case e.Replacing.Former == catalog.Active:
			next.Replacing.Former = catalog.Suspended // otherwise the end of the replacement would resume the store
		default:
			return e, nil
		}
		return next, nil
	})
}

// Resume implements keelson.v1.Stores.
func (s *Service) Resume(ctx context.Context, r *adminpb.StoreRequest) (*adminpb.StoreChangeResponse, error) {
	defer s.host.Resumed(r.Name)
	return s.change(ctx, r.Name, "resumed a store", func(e *catalog.Entry, _ *catalog.Listing, _ time.Time) (*catalog.Entry, error) {
		switch e.State {
		case catalog.Active:
			return e, nil
		case catalog.Creating:
			return nil, wrongState(e)
		}
		e = edited(e)
		e.State, e.DeletedAt, e.Replacing = catalog.Active, time.Time{}, catalog.Replacing{}
		return e, nil
	})
}

// Delete implements keelson.v1.Stores.
func (s *Service) Delete(ctx context.Context, r *adminpb.StoreDeleteRequest) (*adminpb.StoreChangeResponse, error) {
	if r.Forget {
		return s.forget(ctx, r)
	}
	message := "deleted a store"
	if r.Purge {
		message = "purged a store"
		// A purge that was interrupted has left a tombstone that still lists data.
		if all, err := s.catalog.Read(ctx, 0); err == nil {
			if e := all.Stores[r.Name]; e != nil && tombstone(e) && len(e.Retired) > 0 {
				return new(adminpb.StoreChangeResponse), s.dropDue(ctx, all, r.Name)
			}
		}
	}
	resp, err := s.change(ctx, r.Name, message, func(e *catalog.Entry, _ *catalog.Listing, now time.Time) (*catalog.Entry, error) {
		switch {
		case r.Purge, e.State == catalog.Creating: // an unfinished store has had no client, so nothing is worth keeping
			return purged(e), nil
		case e.State == catalog.Deleted:
			return e, nil
		}
		e = edited(e)
		e.State, e.DeletedAt, e.Replacing = catalog.Deleted, now, catalog.Replacing{}
		return e, nil
	})
	if err != nil || resp.Store != nil {
		return resp, err
	}
	all, err := s.catalog.Read(ctx, 0)
	if err != nil {
		return nil, unavailable(err)
	}
	return resp, s.dropDue(ctx, all, r.Name)
}

// forget is not a purge, because hosts can disagree: one that has run since before the damage still knows where the data are.
func (s *Service) forget(ctx context.Context, r *adminpb.StoreDeleteRequest) (*adminpb.StoreChangeResponse, error) {
	if r.Purge {
		return nil, invalid(errors.New("--forget keeps the data, and --purge drops them: give only one"))
	}
	return s.change(ctx, r.Name, forgotMessage, func(e *catalog.Entry, _ *catalog.Listing, _ time.Time) (*catalog.Entry, error) {
		if e.State != catalog.Damaged {
			return nil, status.Errorf(codes.FailedPrecondition, "this host has an intact entry of the store %q, so there is nothing to forget. "+
				`If another host shows it as damaged, suspend and resume the store on this one: that writes the entry again`, e.Name)
		}
		return purged(e), nil
	})
}
