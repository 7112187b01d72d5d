package host

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// The host has one list of conditions for itself, and one for each store. A fault of the disk or the database is only in the host's list,
// so that it is not reported once for each of a thousand stores.

// itself stands for the host where the name of a store is expected.
const itself = ""

// byStore has conditions by the name of their store.
type byStore map[string][]condition.Condition

// add adds the conditions whose names a store does not have yet.
func (all byStore) add(store string, conditions ...condition.Condition) {
	for _, c := range conditions {
		if !hasCondition(all[store], c.Name) {
			all[store] = append(all[store], c)
		}
	}
}

func hasCondition(list []condition.Condition, name condition.Name) bool {
	return slices.ContainsFunc(list, func(c condition.Condition) bool { return c.Name == name })
}

// beginning returns since when a list has a condition, or the zero time.
func beginning(list []condition.Condition, name condition.Name) time.Time {
	for _, c := range list {
		if c.Name == name {
			return c.Since
		}
	}
	return time.Time{}
}

// board has a list for each store with conditions. The lists log when a condition begins, lasts and ends.
type board struct {
	mu       sync.Mutex // is taken before Host.mu
	lists    map[string]*condition.List
	expiries expiries
}

// watchConditions keeps the log and the findings up to date, until ctx ends.
func (h *Host) watchConditions(ctx context.Context) error {
	for wait.Sleep(ctx, pollInterval) {
		h.conditions()
		h.findings.save()
	}
	return nil
}

// conditions returns the conditions of the host and of all stores. It waits for no disk and no database.
func (h *Host) conditions() byStore {
	b := &h.board
	b.mu.Lock()
	defer b.mu.Unlock()
	all := h.gather()
	for store, holding := range all {
		if b.lists[store] == nil {
			logger := h.logger
			if store != itself {
				logger = logger.With("store", store)
			}
			b.lists[store] = condition.NewList(logger)
		}
		for i, c := range holding {
			holding[i].Plan = c.Plan.At(h.settings.site)
			c.Plan = holding[i].Plan.Connected([]string{h.settings.adminFlag})
			b.lists[store].Set(c)
			if c.Since.IsZero() {
				holding[i].Since = beginning(b.lists[store].All(), c.Name)
			}
		}
	}
	maps.DeleteFunc(b.lists, func(store string, list *condition.List) bool {
		for _, c := range list.All() {
			if !hasCondition(all[store], c.Name) {
				list.Clear(c.Name)
			}
		}
		return len(all[store]) == 0
	})
	return all
}

// gather asks each source of conditions. The caller holds board.mu.
func (h *Host) gather() byStore {
	all, listing := byStore{}, h.Listing()
	all.add(itself, h.ownConditions()...)
	databaseAway := h.database != nil && hasCondition(all[itself], condition.StorageFailing)
	for name, e := range listing.Stores {
		all.add(name, admin.Conditions(e)...)
	}
	for name, c := range h.saver.conditions() {
		all.add(name, c)
	}
	h.board.expiries.addTo(all, listing)
	reported := byStore{}
	for _, t := range h.addStates(all, listing) {
		reported[t.entry.Name] = t.watch.conditions()
	}
	for name, e := range listing.Stores {
		if _, loaded := reported[name]; !loaded && e.State != catalog.Deleted {
			reported.add(name, h.findings.of(e.Location).conditions()...)
		}
		for _, c := range reported[name] {
			switch c.Name {
			case condition.DiskFull:
				all.add(itself, h.diskFull())
			case condition.SlowDisk:
				all.add(itself, condition.Condition{Name: c.Name, Text: "the stores' writes wait long for " + h.storage(), Plan: remedy.Do(remedy.FasterDisk(h.place()))})
			case condition.DatabaseUnsafe:
				all.add(itself, c)
			case condition.NoBackup: // ownConditions has it
			case condition.NoLeader, condition.StorageFailing, condition.StoreFailed:
				if !databaseAway {
					all.add(name, h.providerOf(e).translate(c))
				}
			default:
				all.add(name, h.providerOf(e).translate(c))
			}
		}
	}
	return all
}

// addStates adds the conditions that follow from what Host.mu guards. It returns the loaded tenants.
func (h *Host) addStates(all byStore, listing *catalog.Listing) (loaded []*tenant) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for location, d := range h.pendingBackups {
		if e := listing.Stores[d.name]; d.failed && e != nil && e.Location == location && !e.Held() {
			all.add(d.name, h.backupBehind())
		}
	}
	for name, f := range h.failures {
		if lost, ok := errors.AsType[*loss.Error](f.err); ok {
			all.add(name, admin.WritesLost(name, lost.Revision))
		}
	}
	for name, t := range h.tenants {
		switch {
		case t.stopping:
		case t.diverged != nil:
			all.add(name, h.providerOf(t.entry).refuses(t.diverged))
		case t.isLoaded():
			loaded = append(loaded, t)
		case time.Since(t.started) > loadPatience && !h.outOfDate():
			all.add(name, storeLoadsLong())
		}
	}
	return loaded
}

// withConditions adds the conditions to the result of Stats.
func (h *Host) withConditions(all map[string]admin.Stats) map[string]admin.Stats {
	for name, list := range h.conditions() {
		if name == itself {
			continue
		}
		s, known := all[name]
		s.Idle = !known
		s.Conditions = list
		s.BackupFailing = s.BackupFailing || hasCondition(list, condition.BackupBehind)
		all[name] = s
	}
	return all
}
