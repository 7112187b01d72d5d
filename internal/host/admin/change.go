package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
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

// allFields names the settings of a store.
var allFields = []string{"client-ca", "client-name", "server-name", "server-cert-file", "server-key-file", "quota"}

// withSettings returns a copy of an entry with the named settings.
func withSettings(e *catalog.Entry, from *adminpb.StoreSettings, fields []string) (*catalog.Entry, error) {
	e = edited(e)
	for _, field := range fields {
		switch field {
		case "client-ca":
			e.ClientCA = from.GetClientCa()
		case "client-name":
			e.ClientNames = slices.Sorted(slices.Values(from.GetClientNames()))
		case "server-name":
			e.ServerNames = slices.Sorted(slices.Values(from.GetServerNames()))
		case "server-cert-file":
			e.ServerCert = from.GetServerCert()
		case "server-key-file":
			e.ServerKey = from.GetServerKey()
		case "quota":
			e.Quota = from.GetQuota()
		default:
			return nil, invalid(fmt.Errorf("this host does not know the setting %.80q: it has %s", field, strings.Join(allFields, ", ")))
		}
	}
	if from != nil && len(from.ProtoReflect().GetUnknown()) > 0 {
		return nil, invalid(errors.New("the request has a setting that this host does not know: upgrade the host"))
	}
	return e, nil
}

// differences describes the settings in which two entries differ. It shows no key.
func differences(old, next *catalog.Entry) (list []string) {
	add := func(flag string, differs bool, was, is any) {
		if differs {
			list = append(list, fmt.Sprintf("--%s from %v to %v", flag, was, is))
		}
	}
	quoted := func(names []string) string { return fmt.Sprintf("%q", names) }
	add("client-ca", old.ClientCA != next.ClientCA, briefly(old.ClientCA), briefly(next.ClientCA))
	add("client-name", !slices.Equal(old.ClientNames, next.ClientNames), quoted(old.ClientNames), quoted(next.ClientNames))
	add("server-name", !slices.Equal(old.ServerNames, next.ServerNames), quoted(old.ServerNames), quoted(next.ServerNames))
	add("server-cert-file", old.ServerCert != next.ServerCert, briefly(old.ServerCert), briefly(next.ServerCert))
	add("quota", old.Quota != next.Quota, old.Quota, next.Quota)
	if old.ServerKey != next.ServerKey {
		list = append(list, "--server-key-file")
	}
	return list
}

// briefly names the certificates in a text by their subjects and the beginnings of their hashes.
func briefly(text string) string {
	var list []string
	for _, c := range certificates(text) {
		list = append(list, fmt.Sprintf("%q (%.12s)", c.Subject, c.Sha256))
	}
	return "[" + strings.Join(list, " ") + "]"
}

// check returns an error if next cannot take the place of old.
func (s *Service) check(old, next *catalog.Entry, all *catalog.Listing, now time.Time) error {
	if err := catalog.Check(next, all, s.host.Trust()); err != nil {
		return invalid(err)
	}
	current := func(c *adminpb.StoreCertificate) bool { return c.Expires >= now.Unix() }
	if next.ClientCA != old.ClientCA && next.ClientCA != "" && !slices.ContainsFunc(certificates(next.ClientCA), current) {
		return invalid(errors.New("every certificate in --client-ca has expired: renew the CA"))
	}
	if chain := certificates(next.ServerCert); next.ServerCert != old.ServerCert && len(chain) > 0 && !current(chain[0]) {
		return invalid(errors.New("the certificate in --server-cert-file has expired: renew it"))
	}
	return nil
}
