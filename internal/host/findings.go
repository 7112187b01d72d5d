package host

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
)

// finding is what a store knew about its troubles when it last ran. Without it an unload or a restart would end a condition whose cause is
// still there. It is immutable.
type finding struct {
	Conditions []condition.Condition `json:"conditions"`
	// Compacted is the store's compact revision. It is set only with no_compaction.
	Compacted int64 `json:"compacted,omitempty"`
}

func (f finding) empty() bool { return len(f.Conditions) == 0 }

func (f finding) without(drop func(condition.Condition) bool) finding {
	return finding{slices.DeleteFunc(slices.Clone(f.Conditions), drop), f.Compacted}
}

// like ignores the texts, whose numbers change too often to be worth a write.
func (f finding) like(other finding) bool {
	return f.Compacted == other.Compacted &&
		slices.EqualFunc(f.Conditions, other.Conditions, func(a, b condition.Condition) bool { return a.Name == b.Name })
}

// findings keeps the finding of each location that has one. It is safe for concurrent use, except for save.
// Its file has their JSON, by location. A new format needs a new name.
type findings struct {
	path    string
	logger  *slog.Logger
	failing logging.Reminder

	mu      sync.Mutex
	all     map[string]finding
	unsaved bool
}

func openFindings(dataDir string, logger *slog.Logger) *findings {
	f := &findings{path: filepath.Join(dataDir, datadir.Findings), logger: logger, all: map[string]finding{}}
	var stored map[string]finding
	data, err := os.ReadFile(f.path)
	if err == nil {
		err = json.Unmarshal(data, &stored)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		logger.Warn("the conditions of each store are unknown until it is loaded", "file", f.path, "error", err)
		f.unsaved = true
	}
	maps.Copy(f.all, stored)
	return f
}

func (f *findings) of(location string) finding {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.all[location]
}

func (f *findings) set(location string, found finding) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.unsaved = f.unsaved || !f.all[location].like(found)
	if found.empty() {
		delete(f.all, location)
	} else {
		f.all[location] = found
	}
}

// add adds a condition to the finding of a store that does not run.
func (f *findings) add(location string, c condition.Condition) {
	found := f.of(location)
	c.Since = cmp.Or(beginning(found.Conditions, c.Name), c.Since)
	found = found.without(func(other condition.Condition) bool {
		return other.Name == c.Name || c.Name == condition.StoreFailed && hasOnlyCopy(other)
	})
	found.Conditions = append(found.Conditions, c)
	f.set(location, found)
}

// prune forgets the locations that no store has any more.
func (f *findings) prune(current func() *catalog.Listing) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.all) == 0 {
		return
	}
	kept := map[string]finding{}
	for _, e := range current().Stores { // read under the lock, so that no finding is newer
		if found, ok := f.all[e.Location]; ok {
			kept[e.Location] = found
		}
	}
	f.unsaved = f.unsaved || len(kept) < len(f.all)
	f.all = kept
}

// save writes the file if it is out of date. After a failure the next call tries again.
func (f *findings) save() {
	f.mu.Lock()
	all, due := maps.Clone(f.all), f.unsaved
	f.unsaved = false
	f.mu.Unlock()
	if !due {
		return
	}
	if err := f.write(all); err != nil {
		f.mu.Lock()
		f.unsaved = true
		f.mu.Unlock()
		if f.failing.Due(err.Error()) {
			f.logger.Warn("a restart would forget the conditions of unloaded stores; check --data-dir", "error", err)
		}
	}
}

func (f *findings) write(all map[string]finding) error {
	if err := disk.MkdirAllSynced(filepath.Dir(f.path)); err != nil {
		return err
	}
	data, err := json.Marshal(all)
	if err != nil {
		return err
	}
	return datadir.WriteFile(f.path, append(data, '\n'))
}

// The code below carries a store's conditions from one load to the next, so that an unload does not end one whose cause is still there.

const (
	// signsInterval is the time between two looks at a loaded store's memory. The store checks itself more rarely.
	signsInterval = 2 * time.Second
	// lastCheckTime limits the check before a store stops.
	lastCheckTime = 2 * time.Second
	// A backup lists its place at least twice in so many of its intervals, within these limits.
	rivalIntervals             = 24
	minRivalTime, maxRivalTime = 3 * time.Second, 10 * time.Minute
)

// The causes of these conditions outlast an unload. A check of the store finds those in its data, and the proof of Restore finds the others.
var (
	inData = []condition.Name{
		condition.StorageFailing, condition.NoSpace, condition.NearlyFull, condition.AtQuota, condition.OldBytes, condition.NoCompaction,
		condition.Corrupt, condition.DamagedValue, condition.WritesLost,
	}
	inBackup = []condition.Name{
		condition.BackupFailing, condition.BackupLost, condition.SeveralStores, condition.BackupRival, condition.BuriedWrites,
		condition.BackupUnencrypted, condition.BuriedSnapshot, condition.SnapshotsUnencrypted,
	}
)

func isInBackup(c condition.Condition) bool { return slices.Contains(inBackup, c.Name) }

// lasts reports whether a condition belongs in a finding. The catalog remembers the lost writes of Postgres.
func lasts(c condition.Condition) bool {
	return isInBackup(c) || slices.Contains(inData, c.Name) && (c.Name != condition.WritesLost || c.Reason == reason.RaftLogCut)
}

// storeWatch follows the conditions of one loaded store, and keeps its finding up to date.
type storeWatch struct {
	host     *Host
	hosted   *server.HostedStore
	location string
	began    time.Time

	mu sync.Mutex
	// inherited has the conditions of an earlier run that this one has not looked for yet.
	inherited               finding
	checked, audited, ended bool
}

// hasLookedFor reports whether this run would have found a condition by now. The caller holds w.mu.
func (w *storeWatch) hasLookedFor(c condition.Condition) bool {
	s := w.hosted.Store()
	switch c.Name {
	case condition.DamagedValue:
		return w.checked && !w.hosted.Healing()
	case condition.NoCompaction: // the store's own check counts the time from the load
		ix := s.Data.Index()
		return ix.Compact != w.inherited.Compacted || ix.Compact >= ix.Rev || s.CompactsItself()
	case condition.BackupRival: // a rival shows only when it uploads
		return w.audited && time.Since(w.began) > min(max(rivalIntervals*w.host.settings.backup.continuous, minRivalTime), maxRivalTime)
	}
	if isInBackup(c) {
		return w.audited
	}
	return w.checked || !lasts(c)
}

// owesSnapshot reports whether a scheduled backup has failed, or has been due since the load.
func (w *storeWatch) owesSnapshot() bool {
	s := w.hosted.Backups().Scheduled()
	return s != nil && (s.Failing || s.LastUnixMs+s.IntervalMs <= w.began.UnixMilli())
}

// conditions returns what the store reports, and what it has inherited.
func (w *storeWatch) conditions() []condition.Condition {
	w.mu.Lock()
	defer w.mu.Unlock()
	before := w.host.findings.of(w.location).Conditions
	if w.ended { // a stopping store clears its list
		return slices.Clone(before)
	}
	compacted := w.hosted.Store().Data.Index().Compact // before hasLookedFor, so that no compaction is missed
	w.inherited = w.inherited.without(w.hasLookedFor)
	all := w.hosted.Conditions().All() // after hasLookedFor, so that it has the results
	w.inherited = w.inherited.without(func(c condition.Condition) bool { return hasCondition(all, c.Name) })
	all = append(all, w.inherited.Conditions...)
	var kept finding
	if hasCondition(all, condition.NoCompaction) { // a new run has another name for the same cause
		all = slices.DeleteFunc(all, func(c condition.Condition) bool { return c.Name == condition.OldBytes })
		kept.Compacted = compacted
	}
	for i, c := range all {
		all[i].Since = cmp.Or(beginning(before, c.Name), c.Since)
		if lasts(c) {
			kept.Conditions = append(kept.Conditions, all[i])
		}
	}
	w.host.findings.set(w.location, kept)
	return all
}

// mustStay reports whether an idle store has the only copy of its data, or works to end a condition. After an unload that work would
// begin anew, and might never finish.
func (w *storeWatch) mustStay() bool {
	all := w.conditions()
	switch {
	case slices.ContainsFunc(all, hasOnlyCopy): // the files are gone, and an unload would drop the data in memory
		return true
	case hasCondition(all, condition.DamagedValue) && w.hosted.Healing():
		return true
	case w.hosted.Backups().Failing(): // waiting would keep every store loaded while the destination is down
		return false
	}
	return hasCondition(all, condition.BackupRival) || hasCondition(all, condition.BackupFailing) && w.owesSnapshot()
}

// check makes the store look for its conditions now. It reports whether that has worked.
func (w *storeWatch) check(ctx context.Context) (done bool) {
	err := contain.Call(ctx, func() error {
		done = w.hosted.Store().Check(ctx)
		return nil
	})
	if err != nil || !done {
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.checked = true
	return true
}

// audit tests the backup, if the store has inherited a condition of it. A destination that fails disproves nothing, so the condition
// then stays until the next visit.
func (w *storeWatch) audit(ctx context.Context) {
	w.mu.Lock()
	due := !w.audited && slices.ContainsFunc(w.inherited.Conditions, isInBackup)
	w.mu.Unlock()
	if !due {
		return
	}
	s, list := w.hosted.Store(), w.hosted.Conditions()
	for !s.Group.InCharge() && time.Since(w.began) < chargeTime && wait.Sleep(ctx, visitCheck) {
	}
	state := list.Ask(ctx, condition.Question{Effort: condition.Full, Within: ownCheckInterval})[condition.Restore].State
	tested := state != "" && state != condition.NotKnown
	ofOtherHost := s.HasLeader() && !s.Group.InCharge() // that host writes the backups, and so reports on them
	if (tested || ofOtherHost) && w.check(ctx) && !list.Holds(condition.BackupFailing) && !list.Holds(condition.BackupUnmounted) {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.audited = true
	}
}

// signs are the troubles that can be seen without a query.
type signs struct {
	alarms              int
	failing, leaderless bool
}

// run checks the store whenever its signs change, until ctx ends. It then checks it a last time. The store must run until that is done.
func (w *storeWatch) run(ctx context.Context) {
	s := w.hosted.Store()
	var known signs
	w.audit(ctx)
	for due := len(w.conditions()) > 0; ctx.Err() == nil; {
		if now := (signs{len(s.Alarms()), s.Data.Failure() != nil, !s.HasLeader()}); due || now != known {
			known = now
			due = !w.check(ctx)
		}
		wait.Sleep(ctx, signsInterval)
	}
	w.mu.Lock()
	stopped := w.ended
	w.mu.Unlock()
	if !stopped && s.Data.Failure() == nil {
		last, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastCheckTime)
		defer cancel()
		w.check(last)
	}
	w.conditions()
	w.stop()
}

// finish is called when the store has stopped. After a short run, only the last upload may have listed the backup, or reached it.
func (w *storeWatch) finish() {
	w.stop()
	for _, c := range w.hosted.Conditions().All() {
		if lasts(c) {
			w.host.findings.add(w.location, c)
		}
	}
	if w.hosted.Backups().StoppedComplete() && !w.owesSnapshot() {
		failing := func(c condition.Condition) bool { return c.Name == condition.BackupFailing }
		w.host.findings.set(w.location, w.host.findings.of(w.location).without(failing))
	}
}

// stop ends the changes of the finding.
func (w *storeWatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ended = true
}
