package host

import (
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
	"github.com/keelson-io/keelson/server/remedy"
)

// finding is what a store knew about its troubles when it last ran. Without it an unload or a restart would end a condition whose cause is
// still there. It is immutable.
type finding struct {
	Conditions []storedCondition `json:"conditions"`
	// Compacted is the store's compact revision. It is set only with no_compaction.
	Compacted int64 `json:"compacted,omitempty"`
}

type storedCondition struct {
	Name    condition.Name `json:"name"`
	Text    string         `json:"text"`
	Remedy  string         `json:"remedy"`
	Command [][]byte       `json:"command,omitempty"` // a key need not be UTF-8
	Since   time.Time      `json:"since"`
	Reason  reason.Reason  `json:"reason,omitempty"`
	// Plan is missing if a host before 0.6 has written the file. Remedy and Command are quoted then, until the store is loaded.
	Plan json.RawMessage `json:"plan,omitempty"`
}

func newFinding(conditions []condition.Condition, compacted int64) finding {
	var f finding
	if hasCondition(conditions, condition.NoCompaction) {
		f.Compacted = compacted
	}
	for _, c := range conditions {
		text, command := c.Released()
		f.Conditions = append(f.Conditions, storedCondition{c.Name, c.Text, text, condition.Words[[]byte](command), c.Since, c.Reason, c.Plan.Encode()})
	}
	return f
}

func (f finding) conditions() (all []condition.Condition) {
	for _, s := range f.Conditions {
		plan := remedy.Decode(s.Plan, s.Remedy, condition.Words[string](s.Command))
		all = append(all, condition.Condition{Name: s.Name, Text: s.Text, Plan: plan, Since: s.Since, Reason: s.Reason})
	}
	return all
}

func (f finding) empty() bool { return len(f.Conditions) == 0 }

// like ignores the texts, whose numbers change too often to be worth a write.
func (f finding) like(other finding) bool {
	return f.Compacted == other.Compacted &&
		slices.EqualFunc(f.Conditions, other.Conditions, func(a, b storedCondition) bool { return a.Name == b.Name })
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
	old := f.of(location)
	if since := beginning(old.conditions(), c.Name); !since.IsZero() {
		c.Since = since
	}
	others := slices.DeleteFunc(old.conditions(), func(other condition.Condition) bool {
		return other.Name == c.Name || c.Name == condition.StoreFailed && hasOnlyCopy(other)
	})
	f.set(location, newFinding(append(others, c), old.Compacted))
}

// remove takes a condition out of the finding of a store that does not run.
func (f *findings) remove(location string, name condition.Name) {
	old := f.of(location)
	others := slices.DeleteFunc(old.conditions(), func(c condition.Condition) bool { return c.Name == name })
	f.set(location, newFinding(others, old.Compacted))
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

// lasting lists the conditions whose cause outlasts an unload. Each function reports whether a new run has looked for that cause.
var lasting = map[condition.Name]func(*storeWatch) bool{
	condition.StoreFailed:          func(*storeWatch) bool { return true },
	condition.StorageFailing:       (*storeWatch).hasChecked,
	condition.NoSpace:              (*storeWatch).hasChecked,
	condition.NearlyFull:           (*storeWatch).hasChecked,
	condition.AtQuota:              (*storeWatch).hasChecked,
	condition.OldBytes:             (*storeWatch).hasChecked,
	condition.Corrupt:              (*storeWatch).hasChecked,
	condition.WritesLost:           (*storeWatch).hasChecked,
	condition.BackupLost:           (*storeWatch).hasChecked,
	condition.SeveralStores:        (*storeWatch).hasChecked,
	condition.DamagedValue:         (*storeWatch).hasSearched,
	condition.NoCompaction:         (*storeWatch).hasCompacted,
	condition.BackupFailing:        (*storeWatch).hasBackedUp,
	condition.BackupRival:          (*storeWatch).hasAwaitedRival,
	condition.BuriedWrites:         (*storeWatch).hasListedBackup,
	condition.BackupUnencrypted:    (*storeWatch).hasListedBackup,
	condition.BuriedSnapshot:       (*storeWatch).hasListedSnapshots,
	condition.SnapshotsUnencrypted: (*storeWatch).hasListedSnapshots,
}

// lasts reports whether a condition belongs in a finding. The catalog remembers the lost writes of Postgres.
func lasts(c condition.Condition) bool {
	return lasting[c.Name] != nil && (c.Name != condition.WritesLost || c.Reason == reason.RaftLogCut)
}

// storeWatch follows the conditions of one loaded store, and keeps its finding up to date.
type storeWatch struct {
	host     *Host
	hosted   *server.HostedStore
	location string
	// began and end are the time of the load, and the log's position then.
	began time.Time
	end   int64
	// compacted is that of the inherited finding.
	compacted int64

	mu sync.Mutex
	// inherited are the conditions of an earlier run that this one has not looked for yet.
	inherited      []condition.Condition
	checked, ended bool
}

func (h *Host) newStoreWatch(location string, p *server.HostedStore) *storeWatch {
	found := h.findings.of(location)
	return &storeWatch{
		host: h, hosted: p, location: location, began: time.Now(), end: p.Store().Data.Index().End.Position,
		inherited: found.conditions(), compacted: found.Compacted,
	}
}

func (w *storeWatch) hasChecked() bool { return w.checked }

func (w *storeWatch) hasSearched() bool { return w.checked && !w.hosted.Healing() }

// hasCompacted stands in for the store's own check, which counts the time from the load.
func (w *storeWatch) hasCompacted() bool {
	s := w.hosted.Store()
	ix := s.Data.Index()
	return ix.Compact != w.compacted || ix.Compact >= ix.Rev || s.CompactsItself()
}

// hasBackedUp reports whether no backup of either kind is still due.
func (w *storeWatch) hasBackedUp() bool {
	return w.hasListedBackup() && !w.owesSnapshot() || w.otherHostBacksUp()
}

// owesSnapshot reports whether a scheduled backup has failed, or has been due since the load.
func (w *storeWatch) owesSnapshot() bool {
	s := w.hosted.Backups().Scheduled()
	return s != nil && (s.Failing || s.LastUnixMs+s.IntervalMs <= w.began.UnixMilli())
}

func (w *storeWatch) hasAwaitedRival() bool {
	interval := w.host.settings.backup.continuous
	waited := time.Since(w.began) > min(max(rivalIntervals*interval, minRivalTime), maxRivalTime)
	return interval == 0 || waited && w.hasListedBackup() || w.otherHostBacksUp()
}

// otherHostBacksUp reports whether another host writes the backups, and so reports on them.
func (w *storeWatch) otherHostBacksUp() bool {
	s := w.hosted.Store()
	return s.HasLeader() && !s.Group.InCharge() && time.Since(w.began) > chargeTime
}

func (w *storeWatch) hasListedBackup() bool {
	if w.host.settings.backup.continuous == 0 {
		return true
	}
	covered, _ := w.hosted.Backups().Covers(w.end)
	return covered || w.otherHostBacksUp()
}

func (w *storeWatch) hasListedSnapshots() bool {
	state := w.hosted.Backups().Scheduled()
	return state == nil || state.LastUnixMs > 0 && time.Since(w.began) > chargeTime || w.otherHostBacksUp()
}

// conditions returns what the store reports, and what it has inherited.
func (w *storeWatch) conditions() []condition.Condition {
	w.mu.Lock()
	defer w.mu.Unlock()
	before := w.host.findings.of(w.location).conditions()
	if w.ended { // a stopping store clears its list
		return before
	}
	compacted := w.hosted.Store().Data.Index().Compact // before hasLooked, so that no compaction is missed
	w.inherited = slices.DeleteFunc(w.inherited, func(c condition.Condition) bool {
		hasLooked := lasting[c.Name]
		return hasLooked == nil || hasLooked(w)
	})
	all := w.hosted.Conditions().All() // after hasLooked, so that it has the results
	w.inherited = slices.DeleteFunc(w.inherited, func(c condition.Condition) bool { return hasCondition(all, c.Name) })
	all = append(all, w.inherited...)
	if hasCondition(all, condition.NoCompaction) { // a new run has another name for the same cause
		all = slices.DeleteFunc(all, func(c condition.Condition) bool { return c.Name == condition.OldBytes })
	}
	var kept []condition.Condition
	for i, c := range all {
		if since := beginning(before, c.Name); !since.IsZero() {
			all[i].Since = since
		}
		if lasts(c) {
			kept = append(kept, all[i])
		}
	}
	w.host.findings.set(w.location, newFinding(kept, compacted))
	return all
}

// settled reports whether this run has looked for all that it has inherited, and that is worth a wait.
func (w *storeWatch) settled() bool {
	w.conditions()
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.ended || !w.hosted.Healing() && !slices.ContainsFunc(w.inherited, func(c condition.Condition) bool {
		return c.Name != condition.NoCompaction && c.Name != condition.BackupRival
	})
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
	return hasCondition(all, condition.BackupRival) || hasCondition(all, condition.BackupFailing) && !w.hasBackedUp()
}

// check makes the store look for its conditions now. It reports whether that has worked.
func (w *storeWatch) check(ctx context.Context) (done bool) {
	err := contain.Call(ctx, func() error {
		done = w.hosted.Store().Check(ctx) && w.audit(ctx)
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

// audit looks for the inherited conditions that only a proof finds. It reports whether that has a result.
func (w *storeWatch) audit(ctx context.Context) bool {
	w.mu.Lock()
	due := hasCondition(w.inherited, condition.BackupLost) || hasCondition(w.inherited, condition.SeveralStores)
	w.mu.Unlock()
	if !due {
		return true
	}
	state := w.hosted.Conditions().Ask(ctx, condition.Question{Effort: condition.Full, Within: ownCheckInterval})[condition.Restore].State
	return state != "" && state != condition.NotKnown || w.otherHostBacksUp()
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
	for due := !w.settled(); ctx.Err() == nil; {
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
		w.host.findings.remove(w.location, condition.BackupFailing)
	}
}

// stop ends the changes of the finding.
func (w *storeWatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ended = true
}
