package host

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/protocol/healpb"
	"github.com/keelson-io/keelson/internal/status/reclaim"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/remedy"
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
	err := h.serve(running, t, events{ready: func(*server.HostedStore) { made = true; stop() }, diverged: func(error) {}, panicked: stop})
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
	return errors.Join(os.RemoveAll(dir), disk.SyncDirectory(stores))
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
	return all
}

// sizeSample is a store's size at one time.
type sizeSample struct {
	bytes int64
	at    time.Time
}

// healService passes an administrator's calls of keelson.v1.Heal on to the store that their metadata name. They can read no value, and
// change no intact one.
type healService struct {
	healpb.UnimplementedHealServer
	host *Host
}

func (s healService) Damaged(ctx context.Context, r *healpb.DamagedRequest) (resp *healpb.DamagedResponse, err error) {
	err = s.call(ctx, func(ctx context.Context, store healpb.HealClient) error {
		resp, err = store.Damaged(ctx, r)
		return err
	})
	return resp, err
}

func (s healService) Offer(ctx context.Context, r *healpb.OfferRequest) (resp *healpb.OfferResponse, err error) {
	err = s.call(ctx, func(ctx context.Context, store healpb.HealClient) error {
		// A store that was loaded again takes each value for intact until it has read its note. Damaged waits for that.
		if _, err = store.Damaged(ctx, new(healpb.DamagedRequest)); err == nil {
			resp, err = store.Offer(ctx, r)
		}
		return err
	})
	return resp, err
}

func (s healService) call(ctx context.Context, do func(context.Context, healpb.HealClient) error) error {
	names := metadata.ValueFromIncomingContext(ctx, adminpb.StoreKey)
	if len(names) != 1 {
		return status.Error(codes.Unimplemented, "an administrator heals a store with keelson store heal")
	}
	t, leave, err := s.host.visitFor(ctx, names[0])
	if err != nil {
		return err
	}
	defer leave()
	s.host.expectMore(t)
	s.host.logger.Info("healing a store", "store", names[0], "administrator", admin.Administrator(ctx))
	return t.asRoot(ctx, func(ctx context.Context, conn *grpc.ClientConn) error { return do(ctx, healpb.NewHealClient(conn)) })
}

// Reclaim implements keelson.v1.Stores.
func (s storesService) Reclaim(ctx context.Context, r *adminpb.StoreReclaimRequest) (*adminpb.StoreReclaimResponse, error) {
	t, leave, err := s.host.visitFor(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	defer leave()
	if !r.DryRun {
		s.host.logger.Info("reclaiming the space of a store", "store", r.Name, "administrator", admin.Administrator(ctx))
	}
	provider := provider{&catalog.Entry{Name: r.Name}, s.host}
	var result *reclaim.Result
	err = t.asRoot(ctx, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		result, err = reclaim.Run(ctx, reclaim.Options{Servers: reclaim.Through(conn), DryRun: r.DryRun, UpTo: r.UpTo, RaiseQuota: []remedy.Step{provider.raiseQuota()}})
		return err
	})
	if (err != nil || !result.Done) && s.host.isStopping(t) {
		return nil, status.Errorf(codes.Aborted, `the store was stopped meanwhile: see "keelson store show %s", and reclaim again`, r.Name)
	}
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	for i := range result.Problems {
		p := &result.Problems[i]
		p.SetPlan(provider.ways(p.Plan))
	}
	encoded, err := json.Marshal(result)
	return &adminpb.StoreReclaimResponse{Result: encoded}, err
}
