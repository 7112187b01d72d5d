package host

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
)

// Only a loaded store uploads to its continuous backup. If its last upload fails, or the host crashes, an idle store would never catch up.
// So the host keeps track of such stores, and loads them without a client until the upload succeeds.

// visitBackoff is the pause between two visits to a store.
var visitBackoff = wait.Backoff{First: time.Second, Max: 2 * time.Minute}

const (
	// chargeTime is how long a visit waits for this host to become the one that writes the backup.
	chargeTime = 3 * time.Second
	visitCheck = 50 * time.Millisecond
)

// pendingBackup says that the continuous backup may lack writes at a location. Host.mu guards it.
type pendingBackup struct {
	name   string
	failed bool // an attempt has failed, so the pending backup is a condition
	due    time.Time
	visits int
	// notUploaded is the error of the last upload, if that has failed when this host last stopped the store.
	notUploaded error
}

func (d *pendingBackup) condition() condition.Condition {
	seen := cmp.Or(audit.Cause(d.notUploaded), "its continuous backup may lack its last writes")
	return condition.Condition{Name: condition.BackupBehind, Text: "the store was unloaded, and " + seen}
}

// findPendingBackups is called at the start. Each store without a backed-up marker has a pending backup.
func (h *Host) findPendingBackups() (err error) {
	if h.settings.backup.continuous == 0 {
		h.backedUp, err = openBackedUpMarkers(h.settings.dataDir, "")
		return err
	}
	if h.backedUp, err = openBackedUpMarkers(h.settings.dataDir, h.settings.backup.place); err != nil {
		return err
	}
	for name, e := range h.Listing().Stores {
		if e.Location != "" && !h.backedUp.has(e.Location) {
			h.pendingBackups[e.Location] = &pendingBackup{name: name}
		}
	}
	return nil
}

// runTrackingBackup runs a store. That ends with a backed-up marker or with a pending backup.
func (h *Host) runTrackingBackup(ctx context.Context, t server.Tenant, p *server.HostedStore) error {
	if h.settings.backup.continuous == 0 {
		return p.Run(ctx)
	}
	// The marker goes before the first write, so that the start after a crash finds none.
	if err := h.backedUp.remove(t.Location); err != nil {
		h.logger.Error("after a crash the host would not know that this store's backup is behind; check --data-dir", "store", t.Name, "error", err)
	}
	defer func() {
		backedUp := p.Backups().StoppedComplete()
		if backedUp {
			h.backedUp.write(t.Location, p.Store().Data.Index().Rev)
		}
		h.mu.Lock()
		defer h.mu.Unlock()
		d := h.pendingBackups[t.Location]
		switch {
		case backedUp:
			delete(h.pendingBackups, t.Location)
			return
		case d == nil:
			d = &pendingBackup{name: t.Name, failed: !t.New, due: time.Now().Add(visitBackoff.First)}
			h.pendingBackups[t.Location] = d
		default:
			d.failed = true
		}
		d.notUploaded = p.Backups().NotUploaded()
	}()
	return p.Run(ctx)
}

// NotUploaded returns an error for each store whose last upload has failed. Run must have returned.
func (h *Host) NotUploaded() (err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for location, d := range h.pendingBackups {
		if e := h.Listing().Stores[d.name]; d.notUploaded != nil && e != nil && e.Location == location {
			err = errors.Join(err, fmt.Errorf("the store %s: %w", d.name, d.notUploaded))
		}
	}
	return err
}

func (h *Host) hasPendingBackup(location string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.pendingBackups[location] != nil
}

// finishPendingBackups visits the stores that have a pending backup, one at a time, until ctx ends.
func (h *Host) finishPendingBackups(ctx context.Context) error {
	for wait.Sleep(ctx, pollInterval) {
		for t := h.beginVisit(); t != nil; t = h.beginVisit() {
			h.endVisit(ctx, t, t.awaitBackup(ctx))
		}
	}
	return nil
}

// beginVisit returns the tenant of the pending backup that has been due longest, or nil. It starts that tenant if needed.
func (h *Host) beginVisit() *tenant {
	h.mu.Lock()
	defer h.mu.Unlock()
	var next *pendingBackup
	stores := h.Listing().Stores
	for location, d := range h.pendingBackups {
		switch e, t := stores[d.name], h.tenants[d.name]; {
		case e == nil || e.Location != location:
			if time.Since(d.due) > visitBackoff.Max { // a new store needs a while to appear in the listing
				delete(h.pendingBackups, location)
			}
		case e.Held(): // its upload would bury the lost writes that the backup may still have
		case e.Replacing.Location != "": // a restore reads the old data and the backup
		case t != nil && t.stopping, time.Now().Before(d.due):
		case next == nil || d.due.Before(next.due):
			next = d
		}
	}
	if next == nil || h.life.Err() != nil || h.outOfDate() {
		return nil
	}
	t := h.tenants[next.name]
	if t == nil {
		t = h.startTenant(stores[next.name])
	}
	t.visitors++
	return t
}

// awaitBackup reports whether the backup has caught up with the store, or is in the hands of another host.
func (t *tenant) awaitBackup(ctx context.Context) bool {
	if t.await(ctx, t.loaded) != nil || t.server == nil {
		return false
	}
	s := t.hosted.Store()
	began := time.Now()
	for end := s.Data.Index().End.Position; ; {
		switch covered, failing := t.hosted.Backups().Covers(end); {
		case covered, failing:
			return covered
		case !s.Group.InCharge() && time.Since(began) > chargeTime:
			return true
		}
		select {
		case <-t.done:
			return false
		case <-ctx.Done():
			return false
		case <-time.After(visitCheck):
		}
	}
}

// endVisit unloads the store, unless it has clients. A store that stays loaded reports on its backup itself.
func (h *Host) endVisit(ctx context.Context, t *tenant, caughtUp bool) {
	h.mu.Lock()
	t.visitors--
	h.unloadAfterVisit(t)
	stopping := t.stopping
	if caughtUp && !stopping {
		delete(h.pendingBackups, t.entry.Location)
	}
	h.mu.Unlock()
	if stopping {
		_ = t.await(ctx, t.done) // otherwise the pending backup stays
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if d := h.pendingBackups[t.entry.Location]; d != nil {
		d.failed = true
		d.visits++
		d.due = time.Now().Add(visitBackoff.Pause(d.visits))
	}
}

// backedUpMarkers is a folder with a marker file for each location whose continuous backup has all that this host has served. The file has
// the store's last revision as a decimal number. Releases up to d69cb284 leave it empty, and ignore its content.
//
// A lost marker costs only a check. So a crash, a full disk and a new data directory all err on the safe side.
type backedUpMarkers string

// openBackedUpMarkers returns the markers for a backup's place. It removes those for other places, which would be out of date if the host
// returned to one. The place "" has none.
func openBackedUpMarkers(dataDir, place string) (backedUpMarkers, error) {
	root := filepath.Join(dataDir, datadir.BackedUp)
	own := fmt.Sprintf("v1-%.8x", sha256.Sum256([]byte(place)))
	folders, _ := os.ReadDir(root) // it may be missing
	for _, f := range folders {
		if f.Name() != own {
			if err := errors.Join(os.RemoveAll(filepath.Join(root, f.Name())), disk.SyncDirectory(root)); err != nil {
				return "", err
			}
		}
	}
	return backedUpMarkers(filepath.Join(root, own)), nil
}

func (m backedUpMarkers) file(location string) string {
	return filepath.Join(string(m), filepath.Base(location))
}

func (m backedUpMarkers) has(location string) bool {
	_, err := os.Stat(m.file(location))
	return err == nil
}

// write needs no sync and ignores errors, because a missing marker is safe.
func (m backedUpMarkers) write(location string, revision int64) {
	if os.MkdirAll(string(m), 0o700) == nil {
		_ = os.WriteFile(m.file(location), strconv.AppendInt(nil, revision, 10), 0o600)
	}
}

// revision returns 0 if it is unknown.
func (m backedUpMarkers) revision(location string) int64 {
	text, _ := os.ReadFile(m.file(location))
	revision, _ := strconv.ParseInt(string(text), 10, 64)
	return revision
}

// remove removes a marker durably. One that came back after a power failure would hide writes that the backup lacks.
func (m backedUpMarkers) remove(location string) error {
	if !m.has(location) {
		return nil
	}
	if err := os.Remove(m.file(location)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return disk.SyncDirectory(string(m))
}
