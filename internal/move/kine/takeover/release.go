package takeover

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/mirror"
	"github.com/keelson-io/keelson/sqllog"
)

// releaseTable is Release in Postgres. It takes one transaction, so a crash leaves the data with either Keelson or kine.
func (s *tableAndStore) releaseTable(ctx context.Context) (r Released, err error) {
	r = Released{WasBlocked: s.status.Phase != kinetable.Free || s.status.Sealed, Revision: s.status.Revision}
	refused := s.checkTable(ctx) != nil
	served := s.hasStore || s.status.Phase == kinetable.Owned
	switch {
	case !s.status.Exists && !r.WasBlocked && !refused:
		return r, errNoTable
	case !served && s.DryRun:
		return r, nil
	case !served:
		return r, s.table.Unblock(ctx)
	case s.status.Exists && !s.status.Sealed: // a running kine cannot follow a raise
		if err := s.table.Unused(ctx); err != nil {
			return r, err
		}
	}

	h := kinetable.Handover{Revision: s.status.Revision}
	var reached int64 // if it stays unknown, the clock stands in for it
	var data *sqllog.Store
	unread := s.errNoStore()
	if s.hasStore {
		h.Store = s.store.name()
		log, err := s.openStore(ctx)
		if unread = err; err == nil {
			defer log.Close()
			if reached, unread = s.checkSound(ctx, log); unread == nil {
				data, unread = sqllog.Open(ctx, sqllog.Options{Log: log, Logger: s.Logger})
			}
		}
	}
	switch {
	case unread != nil:
		r.Lacks = fmt.Sprintf("The table lacks all writes since the takeover, because %v.", unread)
	case refused:
		r.Lacks = "The table was dropped or replaced, so it does not get the store's keys."
	default:
		h.Freeze = postgres.FreezeSQL(h.Store, data.Index().End.Position)
		if data.Index().AuthEnabled() {
			r.Lacks = "The store has authentication on, but kine has no users, and shows all keys to every client."
		}
		if reached != s.status.Revision {
			h.Keys = func(add func(*kinetable.KeptKey) error) error {
				return mirror.Keys(ctx, mirror.Source{Index: data.Index, Values: data.PastValues}, add)
			}
		}
	}
	// The table keeps its revision and its history only if the store is known to have taken no writes.
	if h.Keys != nil || unread != nil || refused {
		if h.Revision, err = s.raisedAbove(max(reached, s.status.Revision)); err != nil {
			return r, err
		}
	}
	r.Revision, r.Store = h.Revision, h.Store
	switch {
	case s.DryRun:
		return r, nil
	case r.Lacks != "" && !s.AcceptLoss:
		return r, fmt.Errorf("nothing was changed. %s Add --yes to accept that", r.Lacks)
	case s.hasStore:
		if h.Aside, err = s.store.(schema).asideName(ctx); err != nil {
			return r, err
		}
	}
	r.Store = h.Aside
	return r, s.table.HandOver(ctx, s.status, h)
}
