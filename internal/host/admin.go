package host

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/process"
)

var _ admin.Host = (*Host)(nil)

// Trust implements admin.Host.
func (h *Host) Trust() catalog.Trust { return h.rules.Load().trust.Trust }

// Make implements admin.Host. It runs the new store for a moment, so that it has its IDs.
func (h *Host) Make(ctx context.Context, s *catalog.Entry) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	t := tenantOf(s)
	made := false
	t.New = true
	err := h.serve(running, t, events{ready: func(*process.HostedStore) { made = true; stop() }, diverged: func(error) {}, panicked: stop})
	if err == nil && !made {
		return ctx.Err()
	}
	return err
}

// Resumed implements admin.Host. Only a loaded store is backed up, and the first client may come much later.
func (h *Host) Resumed(name string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s := h.Listing().Stores[name]
	backedUp := h.settings.backup.enabled
	if backedUp && s != nil && s.Serves() && h.tenants[name] == nil && h.life.Err() == nil {
		h.startTenant(s)
	}
	// A store that does not serve gets no client at all, so a visit must upload its data.
	if h.settings.backup.continuous != 0 && s.Exists() && !s.Serves() && h.pendingBackups[s.Location] == nil {
		h.pendingBackups[s.Location] = &pendingBackup{name: name, due: time.Now()}
	}
}

// Drop implements admin.Host. The store's backups stay.
func (h *Host) Drop(ctx context.Context, location string) error {
	_ = h.backedUp.remove(location) // a leftover does no harm, because no location is used again
	if h.database != nil {
		return h.database.Drop(ctx, location)
	}
	// An empty or a forged location would remove the data of all stores, or a directory outside of them.
	if !filepath.IsLocal(location) || filepath.Base(location) != location || location == "." {
		return fmt.Errorf("%q is not a store's location", location)
	}
	stores := h.settings.storesDir
	dir := filepath.Join(stores, location)
	// A plain keelson may be serving the directory. It holds a lock on the database's file.
	switch lock, err := datastore.LockDir(datadir.Database.In(dir), h.logger); {
	case err == nil:
		defer lock.Close()
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}
	return errors.Join(os.RemoveAll(dir), syncdir.Sync(stores))
}

// Describe implements admin.Host.
func (h *Host) Describe(s *catalog.Entry) (dataFlags, backupFlags []string) {
	return describeFlags(h.hosting.Flags(tenantOf(s)))
}

const (
	// sizeAge is how old a store's size on Postgres may be. Each size is a query.
	sizeAge = 30 * time.Second
	// sizeTime limits all such queries of one call of Stats.
	sizeTime = 2 * time.Second
)

// Stats implements admin.Host.
func (h *Host) Stats() map[string]admin.Stats {
	all := map[string]admin.Stats{}
	loaded := map[string]*tenant{}
	h.mu.Lock()
	for name, f := range h.failures {
		all[name] = admin.Stats{LastError: f.err.Error()}
	}
	for name, t := range h.tenants {
		// An idle store counts until it has stopped, because it may still have changes to upload.
		if s := all[name]; t.isLoaded() && (!t.stopping || t.resting) {
			s.Loaded = true
			s.Connections = len(t.conns)
			if t.diverged != nil {
				s.LastError = t.diverged.Error()
			}
			all[name] = s
			loaded[name] = t
		}
	}
	h.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), sizeTime)
	defer cancel()
	for name, t := range loaded {
		s := all[name]
		store := t.hosted.Store()
		ix := store.Data.Index()
		traffic := store.Traffic()
		s.Revision = ix.Rev
		s.Promises = t.hosted.Conditions().Latest()
		s.Keys = ix.Keys()
		s.Quota = max(store.Settings.QuotaBackendBytes, 0)
		s.Requests = traffic.Requests
		s.Writes = traffic.Writes
		s.ClientBytes = store.ClientBytes()
		s.Slowed = t.hosted.Share().Slowed()
		s.BackupFailing = t.hosted.Backups().Failing()
		for _, alarm := range store.Alarms() {
			s.Alarms = append(s.Alarms, alarm.String())
		}
		size := t.size.Load()
		if size == nil || h.database == nil || time.Since(size.at) > sizeAge {
			if bytes, err := store.Size(ctx); err == nil {
				size = &sizeSample{bytes, time.Now()}
				t.size.Store(size)
			}
		}
		if size != nil {
			s.Bytes = size.bytes
		}
		all[name] = s
	}
	return h.withConditions(all)
}

// sizeSample is a store's size at one time.
type sizeSample struct {
	bytes int64
	at    time.Time
}
