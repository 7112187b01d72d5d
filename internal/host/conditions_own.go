package host

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/diagnose"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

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
	h.own.checks.Prove(ctx, condition.Serves, "the client URLs", h.hosting.ServingProof())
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
				Plan: remedy.Do(remedy.Correct(restore.Absolute(path)).Noting("Until then the host uses the version that it read before")),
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

func (h *Host) makeDiskRoom() remedy.Plan {
	return remedy.Do(remedy.FreeSpace(h.place())).
		OrIf("you no longer need a store", admin.Call("delete it for good", "delete", "STORE", "--purge")).Losing("that store")
}

func (h *Host) diskFull() condition.Condition {
	return condition.Condition{Name: condition.DiskFull, Text: h.storage() + " is full, so writes fail", Plan: h.makeDiskRoom()}
}

func (h *Host) checkDisk(context.Context) []condition.Condition {
	free, total, err := mounts.Room(h.settings.storesDir)
	if err != nil {
		step := remedy.RepairDisk(h.place())
		if errors.Is(err, fs.ErrNotExist) {
			step = remedy.PutBack(h.place())
		}
		return []condition.Condition{{
			Name: condition.StorageFailing, Text: "the directory of the stores cannot be read: " + err.Error(), Plan: remedy.Do(step),
		}}
	}
	if total == 0 { // the file system does not tell
		return nil
	}
	h.own.freeDisk.Store(&free)
	switch {
	case free == 0:
		return []condition.Condition{h.diskFull()}
	case mounts.Space{Free: free, Total: total}.Low():
		text := fmt.Sprintf("%s has only %s free", h.storage(), humanize.Bytes(uint64(free)))
		return []condition.Condition{{Name: condition.DiskLow, Text: text, Plan: h.makeDiskRoom()}}
	}
	return nil
}

func (h *Host) ownConditions() []condition.Condition {
	found := h.own.checks.All()
	failing := condition.Condition{Name: condition.StorageFailing, Plan: remedy.Do(remedy.RepairDisk(restore.Absolute(h.settings.dataDir)))}
	if h.database != nil {
		failing.Plan = remedy.If("the database is down", remedy.StartOther(remedy.Database).Noting("The host then resumes by itself")).
			OrIf("it runs", remedy.Open(remedy.Database, "the host"))
	}
	if err := h.own.catalogErr.Load(); err != nil && *err != nil {
		failing.Text = "the host cannot read its catalog: " + (*err).Error()
		if cause, plan := diagnose.Database(*err, diagnose.Client{}); h.database != nil && cause != "" {
			failing.Plan = plan.Noting("The host then resumes by itself")
		}
		found = append(found, failing)
	} else if h.outOfDate() {
		failing.Text = "the database does not respond, so no client can connect to the host"
		found = append(found, failing)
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
	health := admin.Health{Conditions: h.conditions()[itself], FreeDisk: h.own.freeDisk.Load(), BackupAges: map[string]int64{}}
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
