package host

import (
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

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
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
	failing reminder.Reminder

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
	if err := syncdir.MkdirAll(filepath.Dir(f.path)); err != nil {
		return err
	}
	data, err := json.Marshal(all)
	if err != nil {
		return err
	}
	return datadir.WriteFile(f.path, append(data, '\n'))
}
