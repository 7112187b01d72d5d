package host

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/remedy"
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
			c.Store = store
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
	expiries map[*catalog.Entry]expiry // so that each entry is parsed only once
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
			holding[i].Since = cmp.Or(c.Since, beginning(b.lists[store].All(), c.Name))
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
	expiries := map[*catalog.Entry]expiry{}
	for name, e := range listing.Stores {
		all.add(name, admin.Conditions(e)...)
		x, parsed := h.board.expiries[e]
		if !parsed && e.State != catalog.Deleted {
			x = expiryOf(e)
		}
		expiries[e] = x
		all.add(name, x.conditions(name)...)
	}
	h.board.expiries = expiries
	for name, c := range h.saver.conditions() {
		all.add(name, c)
	}
	reported := byStore{}
	for _, t := range h.addStates(all, listing) {
		reported[t.entry.Name] = t.watch.conditions()
	}
	for name, e := range listing.Stores {
		if _, loaded := reported[name]; !loaded && e.State != catalog.Deleted {
			reported.add(name, h.findings.of(e.Location).Conditions...)
		}
		for _, c := range reported[name] {
			switch c.Name {
			case condition.DiskFull:
				all.add(itself, h.diskFull())
			case condition.SlowDisk:
				all.add(itself, condition.Condition{Name: c.Name, Text: "a store's writes wait long for " + h.storage()})
			case condition.DatabaseUnsafe:
				all.add(itself, c)
			case condition.NoBackup: // ownConditions has it
			case condition.NoLeader, condition.StorageFailing, condition.StoreFailed:
				if !databaseAway {
					all.add(name, provider{e, h}.translate(c))
				}
			default:
				all.add(name, provider{e, h}.translate(c))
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
			all.add(d.name, d.condition())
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
			all.add(name, provider{t.entry, h}.refuses(t.diverged))
		case t.isLoaded():
			loaded = append(loaded, t)
		case time.Since(t.started) > loadPatience && !h.outOfDate():
			all.add(name, condition.Condition{Name: condition.StoreFailed, Text: "the store has been loading for over a minute, and its clients wait"})
		}
	}
	return loaded
}

// The code below looks for the conditions of the host itself.

const ownCheckInterval = 10 * time.Second

// ownState is what the host last found out about itself.
type ownState struct {
	checks     *condition.List // those that read files
	freeDisk   atomic.Pointer[int64]
	catalogErr atomic.Pointer[error] // of the last read
}

// watchItself registers the host's checks, and returns the task that repeats them until ctx ends.
func (h *Host) watchItself(ctx context.Context) func() error {
	h.own.checks.Watch(ctx, h.checkCertificates(h.hosting.CertificateCheck()))
	h.own.checks.Prove(ctx, condition.Restart, "the settings", h.hosting.SettingsProof())
	h.own.checks.Prove(ctx, condition.Serves, "the TLS files", h.hosting.ServingProof())
	h.own.checks.Prove(ctx, condition.None, "the client URLs", h.hosting.URLProof())
	h.own.checks.Prove(ctx, condition.Restore, "the catalog", h.proveCatalog)
	h.own.checks.Watch(ctx, h.hosting.BackupDiskCheck())
	if h.database == nil {
		h.own.checks.Watch(ctx, h.checkDisk)
	}
	return func() error {
		for pause := time.Duration(0); wait.Sleep(ctx, pause); pause = ownCheckInterval {
			bounded, cancel := context.WithTimeout(ctx, ownCheckInterval)
			h.own.checks.Refresh(bounded)
			cancel()
			h.own.checks.Ask(ctx, condition.Question{Effort: condition.Light, Within: ownCheckInterval})
		}
		return nil
	}
}

// checkCertificates adds the files that only a host has to a server's check.
func (h *Host) checkCertificates(ofServer condition.Check) condition.Check {
	return func(ctx context.Context) []condition.Condition {
		found, paths := ofServer(ctx), h.settings.trust
		if hasCondition(found, condition.CertificateUnusable) || slices.ContainsFunc([]string{paths.clientCA, paths.adminCA, paths.crl, paths.cert}, isPipe) {
			return found
		}
		if _, err := readTrust(paths); err != nil {
			path := paths.adminCA // it shares a CA with the clients
			if file, ok := errors.AsType[*trustFileError](err); ok {
				path = file.path
			}
			found = append(found, condition.Condition{
				Name: condition.CertificateUnusable, Text: "the TLS files can no longer be used, so the next start would fail: " + err.Error(),
				Plan: remedy.Do(remedy.Correct(restore.Absolute(path))),
			})
		}
		return found
	}
}

// isPipe reports whether a file can be read only once.
func isPipe(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode()&fs.ModeNamedPipe != 0
}

// place names where all stores are.
func (h *Host) place() string {
	if h.database != nil {
		return remedy.Database
	}
	return restore.Absolute(h.settings.storesDir)
}

func (h *Host) storage() string { return "the disk of " + h.place() }

func (h *Host) diskFull() condition.Condition {
	return condition.Condition{Name: condition.DiskFull, Text: h.storage() + " is full", Plan: remedy.Do(remedy.FreeSpace(h.place()))}
}

func (h *Host) checkDisk(context.Context) []condition.Condition {
	free, total, err := disk.Room(h.settings.storesDir)
	if err != nil {
		return []condition.Condition{{Name: condition.StorageFailing, Text: "the directory of the stores cannot be read: " + err.Error()}}
	}
	if total == 0 { // the file system does not tell
		return nil
	}
	h.own.freeDisk.Store(&free)
	switch {
	case free == 0:
		return []condition.Condition{h.diskFull()}
	case disk.Space{Free: free, Total: total}.Low():
		text := fmt.Sprintf("%s has only %s free", h.storage(), humanize.Bytes(uint64(free)))
		return []condition.Condition{{Name: condition.DiskLow, Text: text, Plan: remedy.Do(remedy.FreeSpace(h.place()))}}
	}
	return nil
}

func (h *Host) ownConditions() []condition.Condition {
	found := h.own.checks.All()
	if err := h.own.catalogErr.Load(); err != nil && *err != nil {
		failing := condition.Condition{Name: condition.StorageFailing, Text: "the host cannot read its catalog: " + audit.Cause(*err)}
		if h.database != nil {
			_, failing.Plan = diagnose.Database(*err, diagnose.Client{})
		}
		found = append(found, failing)
	} else if h.outOfDate() {
		found = append(found, condition.Condition{Name: condition.StorageFailing, Text: "a read of the catalog has not returned, so the host admits no client"})
	}
	if !h.settings.backup.enabled {
		found = append(found, condition.Condition{
			Name: condition.NoBackup, Text: "the host makes no backups",
			Plan: remedy.Do(remedy.Set("backup-to", "DESTINATION"), remedy.Set("backup-continuous", "5s"), remedy.Restart()),
		})
	}
	return found
}

// Health implements admin.Host.
func (h *Host) Health() admin.Health {
	health := admin.Health{Conditions: h.conditions(), FreeDisk: h.own.freeDisk.Load(), BackupAges: map[string]int64{}}
	note := func(kind string, b *usagepb.BackupState) {
		if b.GetInCharge() && b.LastUnixMs > 0 {
			health.BackupAges[kind] = max(health.BackupAges[kind], int64(time.Since(time.UnixMilli(b.LastUnixMs)).Seconds()))
		}
	}
	var backedUp int64
	if h.settings.backup.continuous != 0 {
		health.BackedUp = &backedUp
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for name, e := range h.Listing().Stores {
		switch t := h.tenants[name]; {
		case t != nil && t.isLoaded():
			scheduled, continuous := t.hosted.Backups().States()
			note("scheduled", scheduled)
			note("continuous", continuous)
		case e.Location != "" && h.pendingBackups[e.Location] == nil:
			backedUp++
		}
	}
	return health
}

// expiry has the two certificates of an entry whose end would shut its clients out. Each may be nil.
type expiry struct{ authority, server *x509.Certificate }

func expiryOf(e *catalog.Entry) (x expiry) {
	byEnd := func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }
	if all := admin.ParseCertificates(e.ClientCA); len(all) > 0 {
		x.authority = slices.MaxFunc(all, byEnd) // after a rotation, the old authority may stay
	}
	if chain := admin.ParseCertificates(e.ServerCert); len(chain) > 0 {
		x.server = slices.MinFunc(chain, byEnd)
	}
	return x
}

func (x expiry) conditions(store string) []condition.Condition {
	var texts, flags []string
	note := func(cert *x509.Certificate, what string, replace ...string) {
		if cert == nil {
			return
		}
		if text := selfcheck.DescribeExpiry(cert); text != "" {
			texts = append(texts, what+" "+text)
			flags = append(flags, replace...)
		}
	}
	note(x.authority, "the CA of the store's clients", "--client-ca=new-"+store+"-ca.crt")
	note(x.server, "the store's server certificate", admin.ServerFiles(store)...)
	if len(texts) == 0 {
		return nil
	}
	return []condition.Condition{{
		Name: condition.CertificateExpiring, Text: strings.Join(texts, ", and "),
		Plan: remedy.Do(admin.Call("set the renewed files for the store", "set", store, flags...)),
	}}
}
