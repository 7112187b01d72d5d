package host

import (
	"context"
	"errors"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/remedy"
)

// The backup has each entry of the catalog, so that the stores of a lost host can be recovered with their settings. A host that starts empty
// or from an old copy must not overwrite those entries. It reports the condition newer_catalog instead, and an operator decides.

const (
	// compareInterval is how often an unchanged catalog is compared with its backup.
	compareInterval = 5 * time.Minute
	// saveTime limits one comparison with its uploads. The next one goes on from there.
	saveTime = time.Minute
	// lastSaveTime is the same for a host that stops.
	lastSaveTime = 10 * time.Second
)

// catalogSaver keeps the backup of the catalog.
type catalogSaver struct {
	catalog.Backup
	catalog catalog.Catalog // not traced, so that tombstones can be removed
	// name is that of the destination.
	name string
	// sleep is how a recovery waits while it watches the backup.
	sleep func(context.Context, time.Duration) bool

	// saving is held during a comparison or an acceptance. It guards saved.
	saving wait.Mutex
	saved  map[string]*catalog.Entry // the entries that the backup is known to have
	// hasAll is set if the catalog had stores at the last comparison, and lacked no store or change that the backup has.
	hasAll atomic.Bool

	mu       sync.Mutex
	troubles map[string]condition.Condition
}

// openSaver sets h.saver if the host keeps backups.
func (h *Host) openSaver() error {
	plain := h.catalog
	backedUp := h.settings.backup.enabled
	h.catalog = catalog.Traced{Catalog: plain, KeepTombstones: backedUp}
	if !backedUp {
		return nil
	}
	place, err := h.hosting.Backups("")
	if err != nil {
		return err
	}
	h.saver = &catalogSaver{Backup: catalog.Backup{Place: place}, catalog: plain, name: h.settings.backup.name, sleep: wait.Sleep}
	h.saver.Recipients, err = agekeys.Recipients(h.settings.backup.recipients)
	return err
}

var saveBackoff = wait.Backoff{First: time.Second, Max: saveTime}

// saveCatalog saves each change of the catalog, until ctx ends. No command waits for that.
func (h *Host) saveCatalog(ctx context.Context) error {
	var (
		reasons  logging.Reminder
		tried    *catalog.Listing
		err      error
		due      time.Time
		failures int
	)
	save := func(ctx context.Context, limit time.Duration) {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		tried = h.Listing()
		err = h.saver.save(ctx, tried)
		if err != nil && !errors.Is(err, context.Canceled) && reasons.Due(err.Error()) {
			h.logger.Error("the backup of the catalog has failed", "error", err)
		}
	}
	tidied := time.Now()
	for wait.Sleep(ctx, pollInterval) {
		if h.Listing() == tried && time.Now().Before(due) {
			continue
		}
		save(ctx, saveTime)
		if err != nil || len(h.saver.conditions()) > 0 {
			failures++
			due = time.Now().Add(saveBackoff.Pause(failures))
		} else {
			failures = 0
			due = time.Now().Add(compareInterval)
		}
		if time.Since(tidied) > sweepInterval {
			tidied = time.Now()
			h.saver.removeTombstones(ctx)
		}
	}
	if h.Listing() != tried || err != nil {
		save(context.WithoutCancel(ctx), lastSaveTime)
	}
	return nil
}

// listBackup lists the backup, and then reads the catalog. In the other order, an entry that another host has saved in between would look
// like a change that the catalog has lost.
func (s *catalogSaver) listBackup(ctx context.Context) (map[string]catalog.History, *catalog.Listing, error) {
	histories, err := s.List(ctx)
	if err != nil {
		return nil, nil, err
	}
	all, err := s.catalog.Read(ctx, 0)
	return histories, all, err
}

// save uploads the entries that the backup lacks, and notes the conditions. After a failure it judges by the given listing.
func (s *catalogSaver) save(ctx context.Context, known *catalog.Listing) error {
	s.saving.Lock()
	defer s.saving.Unlock()
	histories, all, failure := s.listBackup(ctx)
	if failure != nil {
		troubles := s.conditions()
		for name, e := range known.Stores {
			if _, noted := troubles[name]; !noted && s.saved[name] != e {
				troubles[name] = s.unsaved(failure)
			}
		}
		s.report(troubles)
		return failure
	}
	for name := range all.Stores {
		if histories[name] == nil {
			histories[name] = catalog.History{}
		}
	}
	troubles := map[string]condition.Condition{}
	s.saved = map[string]*catalog.Entry{}
	hasAll := len(all.Stores) > 0
	for name, history := range histories {
		e := all.Stores[name]
		hasAll = hasAll && !lacks(history, e)
		if e != nil && (e.WentBack != nil || e.State == catalog.Damaged) {
			continue // it is reported already, and the backup may know better
		}
		switch err := s.Save(ctx, history, e); {
		case errors.Is(err, catalog.ErrBackupNewer):
			troubles[name] = newerCatalog(name, history, e)
			hasAll = false // its remedy is a purge and a recovery, which may come before the next comparison
		case err != nil:
			troubles[name] = s.unsaved(err)
			failure = err
		default:
			s.saved[name] = e
		}
	}
	s.hasAll.Store(hasAll)
	s.report(troubles)
	return failure
}

// removeTombstones removes the entries that only prove a purge, once the backup has that. Before that, a missing entry would look like a
// store that this host has lost.
func (s *catalogSaver) removeTombstones(ctx context.Context) {
	s.saving.Lock()
	defer s.saving.Unlock()
	for name, e := range s.saved {
		if e == nil || e.Exists() || len(e.Retired) > 0 {
			continue
		}
		if _, err := s.catalog.Update(ctx, name, func(all *catalog.Listing, _ time.Time) (*catalog.Entry, error) {
			if all.Stores[name] != e {
				return all.Stores[name], nil
			}
			return nil, nil
		}); err != nil {
			return // a tombstone does no harm until the next time
		}
	}
}

func (s *catalogSaver) report(troubles map[string]condition.Condition) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.troubles = troubles
}

// conditions returns a copy of the conditions, by the store's name. s may be nil.
func (s *catalogSaver) conditions() map[string]condition.Condition {
	all := map[string]condition.Condition{}
	if s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		maps.Copy(all, s.troubles)
	}
	return all
}

func (s *catalogSaver) unsaved(err error) condition.Condition {
	return condition.Condition{
		Name: condition.CatalogUnsaved, Text: "the backup may lack the last change of this store's entry in the catalog: " + audit.Cause(err),
		Plan: diagnose.Place(s.name, err),
	}
}

func newerCatalog(name string, history catalog.History, e *catalog.Entry) condition.Condition {
	c := condition.Condition{Name: condition.NewerCatalog}
	keep := admin.Call("keep it as the host has it", "accept", name)
	purge := admin.Call("delete the host's store for good", "delete", name, "--purge")
	recovery := admin.Call("recover the store from the backup", "recover", name)
	switch id := history.Present(); {
	case !e.Exists():
		c.Text = "the backup has a store that this host lacks, in the folder " + id
		c.Plan = remedy.Do(recovery).OrIf("you no longer need that store", admin.Call("discard it", "accept", name)).Losing("that store")
	case id == "":
		c.Text = "the backup says that this store was purged"
		c.Plan = remedy.If("you still need the store", keep).OrIf("you do not need it", purge).Losing("the store's data")
	default:
		c.Text = "the backup has an entry for this store name that is missing from the host's catalog: " + history.Newest()
		c.Plan = remedy.If("the host's store is the right one", keep).Losing("the settings of the backup's entry").
			OrIf("the backup's store is the right one", purge, recovery).Losing("the writes that are not in the backup")
	}
	return c
}

// overrule makes the catalog's entry the newest one in the backup. It reports whether that gave anything up.
func (s *catalogSaver) overrule(ctx context.Context, name string) (bool, error) {
	s.saving.Lock()
	defer s.saving.Unlock()
	histories, all, err := s.listBackup(ctx)
	if err != nil {
		return false, err
	}
	e := all.Stores[name]
	// An unfinished or a damaged entry has no location, so it would be saved as a purge.
	unusable := e != nil && (e.State == catalog.Creating || e.State == catalog.Damaged)
	if unusable || histories[name].LeadsTo(e) {
		return false, nil
	}
	if err := s.Overrule(ctx, histories[name], e); err != nil {
		return false, err
	}
	troubles := s.conditions()
	delete(troubles, name)
	s.report(troubles)
	return true, nil
}

// storesService is the admin service, whose Accept also ends the condition newer_catalog.
type storesService struct {
	*admin.Service
	host *Host
}

// Accept implements keelson.v1.Stores. It gives up only what the host has reported.
func (s storesService) Accept(ctx context.Context, r *adminpb.StoreRequest) (*adminpb.StoreAcceptResponse, error) {
	h := s.host
	e := h.Listing().Stores[r.Name]
	lostPurge := h.saver != nil && e != nil && e.WentBack != nil && e.WentBack.Seen == nil
	reported := h.saver.conditions()[r.Name].Name == condition.NewerCatalog
	resp, err := s.Service.Accept(ctx, r)
	if reported && status.Code(err) == codes.NotFound {
		resp = new(adminpb.StoreAcceptResponse)
		err = nil
	}
	if err != nil || !reported && !lostPurge {
		return resp, err
	}
	changed, err := h.saver.overrule(ctx, r.Name)
	if err != nil && reported { // otherwise the hold has ended, and the host reports the rest later
		return nil, status.Errorf(codes.Unavailable, "%v. Run the command again", err)
	}
	if changed {
		resp.Changed = true
		h.logger.Info("discarded a newer entry in the backup of the catalog", "store", r.Name, "administrator", admin.Administrator(ctx))
	}
	return resp, nil
}
