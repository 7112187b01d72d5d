package moments

import (
	"context"
	"errors"
	"fmt"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/conformance/history"
)

// Model is the true history of one era. It has every revision from First to Last.
type Model interface {
	First() int64
	Last() int64
	// State returns all keys of the store at a revision.
	State(rev int64) history.State
	// Committed bounds the true time of a revision after First. A server dates a write before it commits it. So notBefore must be no
	// later than the evaluation of the request, as the time of the call is.
	Committed(rev int64) (notBefore, notAfter time.Time)
}

// Options say what to check.
type Options struct {
	// Place has the backup. If it is no *simbucket.Folder, the oldest base that is left counts as the first. Early expiry then goes unnoticed.
	Place destination.Target
	Model Model
	// Seed chooses the sample.
	Seed uint64
	// Identities decrypt the backup. Optional.
	Identities []age.Identity
	// KeepFor is --backup-keep-for. 0 keeps everything.
	KeepFor time.Duration
	// ClockError is how much earlier a moment may expire. An object has the time of its writer's clock, so it looks older to a server
	// whose clock is ahead of that. Optional.
	ClockError time.Duration
	// TrueClocks is set if no server's clock was ever wrong.
	TrueClocks bool
	// MayHaveGaps allows revisions that never reached the backup. Those that did must still stay for KeepFor.
	MayHaveGaps bool
	// MayBeginTwice is asked if two leaders have each uploaded a first base. It allows a gap between the two. Optional.
	MayBeginTwice func() bool
	// Reached is told of the cases that the check has met. Optional.
	Reached func(path string)
}

// Paths lists what Options.Reached may get.
var Paths = []string{"several bases", "several spans", "a timeline of another era", "expired moments", "a gap", "a moment by its time"}

// The violations of the rules in the package comment.
var (
	errFaulty    = errors.New("the backup does not verify")
	errNewest    = errors.New("the newest moment is not the model's last")
	errMissing   = errors.New("the backup lacks a revision")
	errDiffers   = errors.New("a moment differs from the model")
	errWrongTime = errors.New("a time stands for the wrong revision")
)

// Check returns nil if a store in the place meets the rules in the package comment. Call it when the faults have ended, and the backup
// has had time to catch up.
func Check(ctx context.Context, o Options) error {
	if o.Reached == nil {
		o.Reached = func(string) {}
	}
	listed, err := archive.List(ctx, o.Place)
	if err != nil {
		return err
	}
	if len(listed.Stores) == 0 {
		return fmt.Errorf("%w in %s", archive.ErrNoBackup, o.Place)
	}
	var failures []error
	for _, store := range listed.Stores {
		from, err := source.FromListing(listed, source.Options{Store: store.ID.String(), Identities: source.Keys(o.Identities)})
		if err != nil {
			return err
		}
		c := &checker{Options: o, store: store, from: from, foreign: map[string]bool{}}
		if err = c.run(ctx); err == nil {
			return nil
		}
		failures = append(failures, fmt.Errorf("store %s in %s: %w", store.ID, o.Place, err))
	}
	return errors.Join(failures...)
}

// checker checks one store.
type checker struct {
	Options
	store *archive.StoreBackup
	from  *source.Source

	newest  string          // the timeline of the newest moment
	foreign map[string]bool // the timelines of other eras
	spans   []source.Span   // of this era
}

func (c *checker) run(ctx context.Context) error {
	for _, step := range []func(context.Context) error{c.verify, c.checkNewest, c.findEra, c.checkCoverage, c.checkSample} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (c *checker) verify(ctx context.Context) error {
	verdicts, err := c.store.Verify(ctx, archive.VerifyOptions{Identities: c.Identities})
	for _, v := range verdicts {
		if fault := errors.Join(append(v.Faults, v.Locked)...); fault != nil {
			return fmt.Errorf("%w: timeline %s: %w", errFaulty, v.Timeline.ID, fault)
		}
		if v.Compared > 0 {
			c.Reached("several bases")
		}
	}
	return err
}

func (c *checker) checkNewest(ctx context.Context) error {
	state, err := c.from.Open(ctx, source.Moment{})
	if err != nil {
		return fmt.Errorf("%w: %w", errNewest, err)
	}
	defer state.Close()
	if c.newest = state.Timeline; state.At.Revision != c.Model.Last() {
		return fmt.Errorf("%w: timeline %s ends at %s, want revision %d", errNewest, c.newest, state.At, c.Model.Last())
	}
	return c.compare(ctx, state)
}

// findEra sets c.foreign and c.spans.
func (c *checker) findEra(ctx context.Context) error {
	for _, span := range c.from.Spans {
		own, err := c.inEra(ctx, span)
		switch {
		case err != nil:
			return err
		case own:
			c.spans = append(c.spans, span)
		default:
			c.foreign[span.Timeline] = true
			c.Reached("a timeline of another era")
		}
	}
	if len(c.spans) > 1 {
		c.Reached("several spans")
	}
	return nil
}

func (c *checker) inEra(ctx context.Context, span source.Span) (bool, error) {
	switch last := span.Last.Revision; {
	case span.Timeline == c.newest:
		return true, nil
	case last <= c.Model.First() || last > c.Model.Last():
		return false, nil
	}
	err := c.checkRevision(ctx, span, span.Last.Revision)
	if errors.Is(err, errDiffers) {
		return false, nil
	}
	return true, err
}
