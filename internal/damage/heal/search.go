package heal

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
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

// maxOpens limits the moments that one search opens. The first one usually has all current values.
const maxOpens = 8

// search looks for values in a source. Positions differ between a store and its backup, so it goes by keys and revisions.
// It opens one moment after another and builds no index, so that it needs little of the server's memory.
type search struct {
	// wanted has the store's position of each value. Values leave it when they are taken.
	wanted map[damage.Value]int64
	// offer reports whether the store has taken a value.
	offer func(ctx context.Context, position int64, value []byte) (bool, error)
}

// run returns an error only if values remain that an unreadable part of the source may have.
func (s *search) run(ctx context.Context, from *source.Source) (failed error) {
	opens := 0
	for _, span := range from.Spans {
		for i := range slices.Backward(span.Bases) {
			if revision := s.momentIn(span, i); revision > 0 && opens < maxOpens {
				opens++
				failed = cmp.Or(failed, s.read(ctx, from, source.Moment{Revision: revision, Timeline: span.Timeline}))
			}
		}
	}
	if len(s.wanted) == 0 {
		return nil
	}
	return failed
}

// momentIn returns the revision up to which the log after one base is worth reading, or 0. A value is in the log that follows the last
// base before it, and in each later base until it is superseded. Of those bases the newest and the oldest are tried.
func (s *search) momentIn(span source.Span, i int) (revision int64) {
	base, last := span.Bases[i], span.Last.Revision
	newest := i == len(span.Bases)-1
	if !newest {
		last = span.Bases[i+1] - 1
	}
	for v := range s.wanted {
		inLog := base <= v.Revision && v.Revision <= last
		mayBeInBase := v.Revision <= last && (newest || i == 0)
		if inLog || mayBeInBase {
			revision = max(revision, base, v.Revision)
		}
	}
	return revision
}

// read offers the wanted values that the log of one moment has.
func (s *search) read(ctx context.Context, from *source.Source, at source.Moment) error {
	state, err := from.Open(ctx, at)
	if err != nil {
		return err
	}
	defer state.Close()
	state.NoSpill()
	log, err := state.Log(ctx)
	if err != nil {
		return err
	}
	var names []damage.Value
	var versions []*mvcc.Version
	unread := log.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for i := range entries {
			record, err := mvcc.Decode(&entries[i])
			if err != nil {
				return err
			}
			for _, c := range record.Changes {
				if name := (damage.Value{Key: c.Key, Revision: c.Main}); s.wanted[name] != 0 && !c.Tombstone() {
					names = append(names, name)
					versions = append(versions, new(c.Version))
				}
			}
		}
		return nil
	})
	return errors.Join(unread, state.Values(ctx, versions, func(i int, value []byte) error {
		taken, err := s.offer(ctx, s.wanted[names[i]], value)
		if taken {
			delete(s.wanted, names[i])
		}
		return err
	}))
}
