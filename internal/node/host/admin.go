package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/admin"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/catalog"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/loss"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/server/config"
)

var _ admin.Host = (*Host)(nil)

// Trust implements admin.Host.
func (h *Host) Trust() catalog.Trust { return h.rules.Load().trust.Trust }

// Make implements admin.Host. It runs the new store for a moment, so that it has its IDs.
func (h *Host) Make(ctx context.Context, s *catalog.Store) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	t, made := tenantOf(s), false
	t.New = true
	err := h.serve(running, t, events{ready: func(*process.Process) { made = true; stop() }, diverged: func(error) {}, panicked: stop})
	if err == nil && !made {
		return ctx.Err()
	}
	return err
}

// Resumed implements admin.Host. Only a loaded store is backed up, and the first client may come much later.
func (h *Host) Resumed(name string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s, backedUp := h.rules.Load().listing.Stores[name], h.opts.BackupContinuous != 0 || h.opts.BackupSchedule != ""
	if backedUp && s != nil && s.Serves() && h.tenants[name] == nil && h.life.Err() == nil {
		h.startTenant(s)
	}
	if h.opts.BackupContinuous != 0 && s.Exists() && !s.Serves() && h.debts[s.Location] == nil {
		h.debts[s.Location] = &debt{name: name, due: time.Now()}
	}
}

// Drop implements admin.Host. The store's backups stay.
func (h *Host) Drop(ctx context.Context, location string) error {
	_ = h.receipts.withdraw(location) // a leftover does no harm (H5)
	if h.database != nil {
		return h.database.Drop(ctx, location)
	}
	if !filepath.IsLocal(location) || filepath.Base(location) != location || location == "." {
		return fmt.Errorf("%q is not a store's location", location)
	}
	stores := process.StoresDir(h.opts)
	dir := filepath.Join(stores, location)
	// A plain keelson may be serving the directory. It holds a lock on the database's file.
	switch lock, err := datastore.LockDir(datastore.DatabaseIn(dir), h.logger); {
	case err == nil:
		defer lock.Close()
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}
	return errors.Join(os.RemoveAll(dir), syncdir.Sync(stores))
}

// Describe implements admin.Host.
func (h *Host) Describe(s *catalog.Store) (dataFlags, backupFlags []string) {
	o := h.hosting.Flags(tenantOf(s))
	absolute := func(path string) string {
		if full, err := filepath.Abs(path); err == nil && path != "" {
			return full
		}
		return path
	}
	if dataFlags = []string{"--data-dir=" + absolute(o.DataDir)}; o.Datastore != "" {
		dataFlags = []string{"--datastore=" + shownDatastore(&o), "--datastore-name=" + o.DatastoreName}
	}
	if o.BackupContinuous == 0 && o.BackupSchedule == "" {
		return dataFlags, nil
	}
	for _, f := range [][2]string{
		{"dir", absolute(o.BackupDir)}, {"s3-bucket", o.BackupS3Bucket}, {"s3-prefix", o.BackupS3Prefix},
		{"s3-endpoint", shown(&o, "backup-s3-endpoint")}, {"s3-region", o.BackupS3Region}, {"s3-addressing", o.BackupS3Addressing},
	} {
		if f[1] != "" {
			backupFlags = append(backupFlags, "--backup-"+f[0]+"="+f[1])
		}
	}
	return dataFlags, backupFlags
}

// shown returns a flag's value without its secrets.
func shown(o *config.Options, flag string) string {
	all := o.Settings()
	return fmt.Sprint(all[slices.IndexFunc(all, func(s config.Setting) bool { return s.Flag == flag })].Value)
}

// shownDatastore returns --datastore with those of its parameters that are known to hold no secret.
func shownDatastore(o *config.Options) string {
	return cmp.Or(datastore.PublicURL(o.Datastore), shown(o, "datastore"))
}

const (
	// sizeAge is how old a store's size on Postgres may be. Each size is a query.
	sizeAge = 30 * time.Second
	// sizeTime limits all such queries of one call of Stats.
	sizeTime = 2 * time.Second
)

// Stats implements admin.Host.
func (h *Host) Stats() map[string]admin.Stats {
	all, loaded := map[string]admin.Stats{}, map[string]*tenant{}
	h.mu.Lock()
	for name, f := range h.failures {
		s := admin.Stats{LastError: f.err.Error()}
		if lost, ok := errors.AsType[*loss.Error](f.err); ok {
			s.Conditions = append(s.Conditions, admin.WritesLost(name, lost.Revision))
		}
		all[name] = s
	}
	for name, t := range h.tenants {
		// An idle store counts until it has stopped, because it may still have changes to upload.
		if s := all[name]; t.isLoaded() && (!t.stopping || t.resting) {
			if s.Loaded, s.Connections = true, len(t.conns); t.diverged != nil {
				s.LastError = t.diverged.Error()
			}
			all[name], loaded[name] = s, t
		}
	}
	h.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), sizeTime)
	defer cancel()
	for name, t := range loaded {
		s, store := all[name], t.process.Store()
		ix, traffic := store.Data.Index(), store.Traffic()
		s.Revision, s.Keys, s.Quota, s.Requests, s.Writes = ix.Rev, ix.Keys(), max(store.Limits.QuotaBytes, 0), traffic.Requests, traffic.Writes
		s.ClientBytes, s.Slowed, s.BackupFailing = store.ClientBytes(), t.process.Share().Slowed(), store.BackupFailing()
		s.Conditions = t.process.Conditions().All()
		for _, alarm := range store.Alarms() {
			s.Alarms = append(s.Alarms, alarm.String())
		}
		size := t.size.Load()
		if size == nil || h.database == nil || time.Since(size.at) > sizeAge {
			if bytes, err := store.Size(ctx); err == nil {
				size = &measured{bytes, time.Now()}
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

// measured is a store's size at one time.
type measured struct {
	bytes int64
	at    time.Time
}
