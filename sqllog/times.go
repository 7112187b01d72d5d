package sqllog

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// RevisionAt finds the last batch written at or before the given time. It returns the store's revision after that batch, and the
// batch's time. It returns 0 if all batches are later. Times are in Unix milliseconds, by the clocks of the writing servers.
// It fails if a wrong clock leaves the revision in doubt.
func (s *Store) RevisionAt(ctx context.Context, e Extent, at int64) (rev, written int64, err error) {
	if err := s.divergedErr(); err != nil {
		return 0, 0, err
	}
	all, err := s.crossings(ctx, e.end, at)
	if err != nil {
		return 0, 0, s.readFailed(ctx, err)
	}
	found, doubt := all[0].Batch, walltime.Judge(all)
	if doubt == nil {
		doubt = s.steps.doubt(found, at, s.opts.Now())
	}
	if doubt == nil {
		rev, err = s.revisionUpTo(ctx, found.Position)
		return rev, found.Time, err
	}
	for _, b := range []*walltime.Batch{&doubt.From, &doubt.To} {
		if b.Revision, err = s.revisionUpTo(ctx, b.Position); err != nil {
			return 0, 0, err
		}
	}
	if doubt.From.Revision == doubt.To.Revision { // the batches in doubt changed no key
		return doubt.From.Revision, doubt.From.Time, nil
	}
	return 0, 0, fmt.Errorf("%w: give a revision. The candidates are %d to %d, and keelson history lists their changes",
		doubt, max(doubt.From.Revision, 1), doubt.To.Revision)
}

// revisionUpTo returns the last revision that the log has at or below a position. It returns 0 for position 0.
func (s *Store) revisionUpTo(ctx context.Context, position int64) (rev int64, err error) {
	for w := backward(0, position); w.next(0); {
		err := s.scanRecords(ctx, drivers.ScanOptions{After: w.after, UpTo: w.upTo}, func(_ *drivers.Entry, r mvcc.Record) error {
			w.read++
			if len(r.Changes) > 0 {
				rev = r.Changes[0].Main
			}
			rev = max(rev, r.Marker)
			return nil
		})
		if err != nil || rev > 0 {
			return rev, s.readFailed(ctx, err)
		}
	}
	return min(position, 1), nil
}

// crossings returns where the log passes a time, up to the position end. The list is never empty.
func (s *Store) crossings(ctx context.Context, end, at int64) ([]walltime.Crossing, error) {
	search, peak := walltime.NewSearch(at, s.opts.Now().UnixMilli()), s.peaks.before(end, at)
	search.Add(peak)
	for w := (&windows{lo: peak.Position, hi: end}); w.next(0); {
		err := s.log.Scan(ctx, drivers.ScanOptions{After: w.after, UpTo: w.upTo, Times: true}, func(entries []drivers.Entry) error {
			w.read += len(entries)
			for i := range entries {
				b := walltime.Batch{Position: entries[i].Position, Time: entries[i].Written}
				if b.Time == 0 {
					continue
				}
				if search.Add(b); b.Time >= peak.Time {
					peak = b
				}
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
		s.peaks.add(peak)
	}
	search.End()
	return search.Crossings(), nil
}

// peaks remembers some batches before which none has a later time. A search for a later time may begin at such a batch. So only the
// first search reads the whole log.
type peaks struct {
	mu  sync.Mutex
	all []walltime.Batch // ascending
}

// maxRemembered limits the lists of peaks and of clock steps. The oldest are forgotten.
const maxRemembered = 1024

func (p *peaks) add(b walltime.Batch) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.all); n == 0 || b.Position >= p.all[n-1].Position+minWindow {
		p.all = append(p.all[max(n-maxRemembered, 0):], b)
	}
}

// before returns the last peak up to a position and a time, or the zero Batch.
func (p *peaks) before(position, at int64) walltime.Batch {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, b := range slices.Backward(p.all) {
		if b.Position <= position && b.Time <= at {
			return b
		}
	}
	return walltime.Batch{}
}

// stepWatch notices when this server's wall clock is set forward. In the log that looks like a pause.
type stepWatch struct {
	mu sync.Mutex
	// open has the batches since the last step. Its last one was dated at the monotonic time dated.
	open  lateBatches
	dated time.Time
	late  []lateBatches
}

// lateBatches is a run of batches after which the clock was set forward. Times are in milliseconds.
type lateBatches struct {
	after    int64 // the position before the first batch
	last, by int64 // the time of the last batch, and the size of the step
}

// note takes the time of a new batch that follows a position.
func (c *stepWatch) note(after int64, wall time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.look(wall); c.dated.IsZero() {
		c.open.after = after
	}
	c.open.last = wall.UnixMilli()
	c.dated = time.Now()
}

// look closes the open run if the clock was set forward since its last batch. The caller holds c.mu.
func (c *stepWatch) look(wall time.Time) {
	if c.dated.IsZero() {
		return
	}
	if c.open.by = wall.UnixMilli() - c.open.last - time.Since(c.dated).Milliseconds(); c.open.by > walltime.Slack {
		c.late = append(c.late[max(len(c.late)-maxRemembered, 0):], c.open)
		c.dated = time.Time{}
	}
}

// doubt returns nil unless the clock has skipped the time at, right after the batch that was found for it.
func (c *stepWatch) doubt(found walltime.Batch, at int64, wall time.Time) *walltime.Doubt {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.look(wall)
	for _, run := range c.late {
		if found.Time == run.last && at < run.last+run.by {
			from := walltime.Batch{Position: run.after, Time: found.Time}
			return &walltime.Doubt{Why: "the server's clock was set forward, and skipped that time", From: from, To: found}
		}
	}
	return nil
}
