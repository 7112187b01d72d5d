package heal

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"filippo.io/age"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/damage"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/sqllog"
)

const (
	// notePause is the least time between two writes of the note. lastNoteTimeout limits the write at a stop.
	notePause       = time.Second
	lastNoteTimeout = 2 * time.Second
	// locatePause is the least time between two readings of the whole log.
	locatePause = time.Minute
)

// Options say where a Healer finds values, and where it notes damage. All fields are optional.
type Options struct {
	// Place has the store's continuous backup. Identities returns its secret keys.
	Place      backup.Target
	Identities func() ([]age.Identity, error)
	// SourceFlags lead keelson backup heal to the server's backups of either kind. Encrypted is set if it needs a key too.
	SourceFlags []string
	Encrypted   bool
	// Rebuild has the steps for damage outside of values.
	Rebuild []remedy.Step
	// Slots is a semaphore for the searches of several stores.
	Slots chan struct{}
	Note  Note
}

// Server is the running store that a Healer serves.
type Server struct {
	Store      *sqllog.Store
	Conditions *condition.List
	Logger     *slog.Logger
	// MembersAway reports whether a member with a copy of its own is not connected.
	MembersAway func() bool
}

// Healer looks after the damage of one store.
type Healer struct {
	Server
	opts Options

	// Each loop of Run has a signal with capacity 1.
	toNote, toSearch, toLocate chan struct{}
	// toReread has room for the one reading that Prove waits for.
	toReread  chan chan struct{}
	rereading rereading
	// recalled is closed after the first attempt to read the note.
	recalled chan struct{}
	// suspected is set while the note names damage at an unknown place, and the log has not been read since.
	suspected atomic.Bool
	// noted is the text of the note, or nil before it was read. Only keepNote uses it.
	noted *string

	reporting sync.Mutex // keeps an older condition from replacing a newer one

	mu sync.Mutex
	// last is the outcome of the last search. searched is closed and replaced with it.
	last     outcome
	searched chan struct{}
	// patientUntil is when reads stop waiting for the next outcome. It is zero until one waits.
	patientUntil time.Time
}

// New returns the Healer of a store that is not in use yet.
func New(s Server, o Options) *Healer {
	h := &Healer{
		Server: s, opts: o, recalled: make(chan struct{}), searched: make(chan struct{}),
		toNote: make(chan struct{}, 1), toSearch: make(chan struct{}, 1), toLocate: make(chan struct{}, 1),
		toReread: make(chan chan struct{}, 1),
	}
	s.Store.SetHealer(h)
	return h
}

// Changed implements sqllog.Healer.
func (h *Healer) Changed() {
	for _, signal := range []chan struct{}{h.toNote, h.toSearch, h.toLocate} {
		wait.Nudge(signal)
	}
}

// Run works until ctx ends. The condition stays afterwards, because the damage does.
func (h *Healer) Run(ctx context.Context) error {
	g, gctx := errgroup.WithContext(ctx)
	for _, loop := range []func(context.Context){h.keepNote, h.keepSearching, h.keepLocating, h.keepRereading} {
		g.Go(contain.Task(ctx, func() error {
			loop(gctx)
			return nil
		}))
	}
	return g.Wait()
}

// await returns false if ctx ends before the signal or the retry, which may be nil.
func await(ctx context.Context, signal <-chan struct{}, retry <-chan time.Time) bool {
	select {
	case <-signal:
	case <-retry:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// damage returns the store's damage, the worst first.
func (h *Healer) damage() (entries []damage.Entry, unplaced bool) {
	entries, unplaced = h.Store.Damage()
	slices.SortStableFunc(entries, func(a, b damage.Entry) int { return int(b.Harm - a.Harm) })
	explained := len(entries) > 0 && entries[0].Harm == damage.Unreadable
	return entries, (unplaced || h.suspected.Load()) && !explained
}

// keepLocating finds the damage that a failed scan could not place. Otherwise its condition could not end before the next patrol.
func (h *Healer) keepLocating(ctx context.Context) {
	for await(ctx, h.toLocate, nil) {
		if _, unplaced := h.damage(); !unplaced {
			continue
		}
		if err := h.Store.Locate(ctx); err == nil {
			h.suspected.Store(false)
			h.Changed()
		}
		wait.Sleep(ctx, locatePause)
	}
}

// keepNote keeps the note and the condition up to date.
func (h *Healer) keepNote(ctx context.Context) {
	var failing reminder.Reminder
	failures := 0
	update := func(ctx context.Context) (retry <-chan time.Time) {
		h.report()
		err := h.updateNote(ctx)
		h.report()
		if err == nil {
			failures = 0
			return nil
		}
		if ctx.Err() == nil && failing.Due(err.Error()) {
			h.Logger.Warn("the note of damaged entries cannot be kept, so a restart may forget damage until it is read again", "error", err)
		}
		failures++
		return time.After(retries.Pause(failures))
	}
	retry := update(ctx)
	close(h.recalled)
	for await(ctx, h.toNote, retry) {
		retry = update(ctx)
		wait.Sleep(ctx, notePause)
	}
	if h.noted != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastNoteTimeout)
		defer cancel()
		update(ctx)
	}
}

// updateNote examines the positions in the note before it replaces them. They may come from an earlier run, or from another server.
func (h *Healer) updateNote(ctx context.Context) error {
	entries, unplaced := h.damage()
	upToDate := h.noted != nil && *h.noted == formatNote(entries, unplaced)
	if h.opts.Note == nil || upToDate {
		return nil
	}
	old, err := h.opts.Note.Suspects(ctx)
	if err != nil {
		return err
	}
	positions := parseNote(old)
	for _, position := range positions {
		switch {
		case position == anywhere && h.noted == nil:
			h.suspected.Store(true)
			h.Changed()
		case position == anywhere, position > h.Store.Index().End.Position:
		case !slices.ContainsFunc(entries, func(e damage.Entry) bool { return e.Position == position }):
			if _, err := h.Store.Examine(ctx, position); err != nil {
				return err
			}
		}
	}
	text := formatNote(h.damage())
	// A note without a position that this version can read may be of a later format. It is replaced only if there is damage to note.
	if text != old && (text != "" || len(positions) > 0) {
		if err := h.opts.Note.SetSuspects(ctx, text); err != nil {
			return err
		}
	}
	h.noted = &text
	return nil
}
