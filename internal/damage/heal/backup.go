package heal

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/damage"
)

const (
	// readPatience is how long reads wait for one search. A member waits as long for its peers.
	readPatience  = 3 * time.Second
	searchTimeout = 10 * time.Minute
)

var retries = wait.Backoff{First: 5 * time.Second, Max: time.Hour}

// outcome is what a search has left. It is never modified.
type outcome struct {
	missed map[int64]bool
	// err is nil if the backup was read, or if there is none.
	err error
}

// hasNew reports whether one of the damaged values has not been searched for yet.
func (o outcome) hasNew(values []damage.Entry) bool {
	return slices.ContainsFunc(values, func(e damage.Entry) bool { return !o.missed[e.Position] })
}

func isValue(e damage.Entry) bool { return e.Revision > 0 && e.Harm != damage.Unreadable }

// values returns the damaged values of keys.
func (h *Healer) values() []damage.Entry {
	entries, _ := h.Store.Damage()
	return slices.DeleteFunc(entries, func(e damage.Entry) bool { return !isValue(e) })
}

func (h *Healer) outcome() outcome {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.last
}

// Await implements sqllog.Healer. A read waits for at most readPatience, and not at all for a value that a search has already missed.
// Otherwise a client that retries would hang each time.
func (h *Healer) Await(ctx context.Context, positions []int64) bool {
	for h.opts.Place != nil {
		h.mu.Lock()
		last, searched := h.last, h.searched
		pending := slices.DeleteFunc(h.values(), func(e damage.Entry) bool {
			_, needed := slices.BinarySearch(positions, e.Position)
			return !needed
		})
		if len(pending) == 0 || slices.ContainsFunc(pending, func(e damage.Entry) bool { return last.missed[e.Position] }) {
			h.mu.Unlock()
			return len(pending) == 0
		}
		if h.patientUntil.IsZero() {
			h.patientUntil = time.Now().Add(readPatience)
		}
		// A read that needs the following search too keeps its first deadline.
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, h.patientUntil)
		defer cancel()
		h.mu.Unlock()
		if !await(ctx, searched, nil) {
			break
		}
	}
	return false
}

// keepSearching runs one search at a time. New damage starts a search at once. A search that leaves damage is repeated ever more rarely,
// so that reads of a lost value do not download the backup again and again.
func (h *Healer) keepSearching(ctx context.Context) {
	var retry <-chan time.Time
	var due time.Time
	for failures := 0; await(ctx, h.toSearch, retry); {
		values, last := h.values(), h.outcome()
		fresh := last.hasNew(values)
		if len(values) > 0 && !fresh && time.Now().Before(due) {
			continue
		}
		began := time.Now()
		last = h.healValues(ctx, values)
		if ctx.Err() != nil {
			return
		}
		h.publish(last)
		if len(last.missed) == 0 {
			failures, retry = 0, nil
		} else {
			failures++
			due = time.Now().Add(retries.Pause(failures))
			retry = time.After(time.Until(due))
		}
		wait.Sleep(ctx, time.Since(began)) // the patrol finds values one by one, and they should share a search
	}
}

func (h *Healer) publish(o outcome) {
	h.mu.Lock()
	h.last = o
	h.patientUntil = time.Time{}
	close(h.searched)
	h.searched = make(chan struct{})
	h.mu.Unlock()
	h.report()
}

// healValues tries the cache, and then the backup.
func (h *Healer) healValues(ctx context.Context, values []damage.Entry) outcome {
	s := search{wanted: map[damage.Value]int64{}, offer: h.Store.Mend}
	for _, e := range values {
		if value, ok := h.Store.Cached(e.Position); ok {
			if taken, _ := h.Store.Mend(ctx, e.Position, value); taken { // after an error the value is still wanted
				continue
			}
		}
		s.wanted[e.Value] = e.Position
	}
	o := outcome{missed: map[int64]bool{}}
	if wanted := len(s.wanted); wanted > 0 && h.opts.Place != nil {
		o.err = h.searchBackup(ctx, &s)
		if healed := wanted - len(s.wanted); healed > 0 {
			h.Logger.Warn("healed damaged values from the backup; check the disk", "values", healed)
		}
		if o.err != nil && ctx.Err() == nil {
			h.Logger.Warn("damaged values could not be taken from the backup", "error", o.err)
		}
	}
	for _, position := range s.wanted {
		o.missed[position] = true
	}
	return o
}

func (h *Healer) searchBackup(ctx context.Context, s *search) error {
	if h.opts.Slots != nil {
		select {
		case h.opts.Slots <- struct{}{}:
			defer func() { <-h.opts.Slots }()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	ctx, cancel := context.WithTimeout(ctx, searchTimeout)
	defer cancel()
	listed, err := archive.List(ctx, h.opts.Place)
	if err != nil {
		return err
	}
	from, err := source.FromListing(listed, source.Options{Store: h.backupStore(), Identities: h.opts.Identities})
	if err != nil {
		return err
	}
	return s.run(ctx, from)
}

// backupStore returns "" if the store never had a continuous backup.
func (h *Healer) backupStore() string {
	if id := archive.StoreIDOf(h.Store.Index()); id != 0 {
		return id.String()
	}
	return ""
}

func (o outcome) lacksKey() bool {
	return errors.Is(o.err, archive.ErrNoIdentity) || errors.Is(o.err, archive.ErrWrongKey)
}
