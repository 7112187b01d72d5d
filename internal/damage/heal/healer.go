// Package heal repairs the damaged values of a running store from a backup, and reports what remains as the condition damaged_value.
//
// A [Healer] runs in the server, and reads the server's continuous backup. [Supply] does the same from a client, for a backup that the
// server cannot read. The package knows no SQL and no flags, and opens no bucket itself.
//
// A value is taken only if it matches the stored checksum of its entry. So a backup of another history does no harm. Healing makes no
// revision, and needs no leader.
//
// Without damage, a Healer reads its [Note] once, and then sleeps without a timer. So it costs an idle store nothing.
//
// All methods of a Healer are safe for concurrent use.
package heal

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"filippo.io/age"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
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
	Place      destination.Target
	Identities func() ([]age.Identity, error)
	// SourceFlags lead keelson backup heal to the server's backups of either kind. Encrypted is set if it needs a key too.
	SourceFlags []string
	Encrypted   bool
	// Rebuild has the steps for damage outside of values.
	Rebuild []remedy.Step
	// Slots is a semaphore for the searches of several stores.
	Slots chan struct{}
	Note  Note
	// DataDir is the server's data directory, if it has one.
	DataDir string
}

// Server is the running store that a Healer serves.
type Server struct {
	Store      *sqllog.Store
	Conditions *condition.List
	Logger     *slog.Logger
	Machine    machine.Machine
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
	repairs   repairs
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
	var failing logging.Reminder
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
	entries, _ := h.damage()
	upToDate := h.noted != nil && *h.noted == h.formatNote()
	if h.opts.Note == nil || upToDate {
		return nil
	}
	old, err := h.opts.Note.Suspects(ctx)
	if err != nil {
		return err
	}
	positions, repaired := parseNote(old), parseRepair(old)
	if condition.RecentRepair(repaired, h.Machine.Now()) {
		h.repairs.note(repaired)
	}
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
	text := h.formatNote()
	// A note without a position that this version can read may be of a later format. It is replaced only if there is damage to note.
	if text != old && (text != "" || len(positions) > 0 || !repaired.IsZero()) {
		if err := h.opts.Note.SetSuspects(ctx, text); err != nil {
			return err
		}
	}
	h.noted = &text
	return nil
}

// Busy reports whether the Healer has yet to read its note, or to make its first search for some damage. It does no I/O.
// A store that is stopped meanwhile begins that work anew.
func (h *Healer) Busy() bool {
	if !wait.Closed(h.recalled) {
		return true
	}
	last := h.outcome()
	return h.suspected.Load() || last.hasNew(h.values())
}

// Note keeps the damaged positions across restarts, outside of the log. Without it, a restart would end the condition until a read met the
// damage again. The note is only a hint: a server that starts reads those entries again. Several servers may share it.
// It also has the time of the last repair, for data_replaced.
type Note interface {
	// Suspects returns "" if there is no text.
	Suspects(ctx context.Context) (string, error)
	// SetSuspects removes the text if the argument is "".
	SetSuspects(ctx context.Context, text string) error
}

// noteHead has the format's version. Decimal positions follow, and perhaps repairWord, each after a space.
const noteHead = "keelson-suspects-v1:"

// anywhere is the position that stands for damage at an unknown place.
const anywhere = 0

func (h *Healer) formatNote() string {
	entries, unplaced := h.damage()
	words := []string{noteHead}
	if unplaced {
		words = append(words, strconv.Itoa(anywhere))
	}
	for _, e := range entries {
		words = append(words, strconv.FormatInt(e.Position, 10))
	}
	if at := h.lastRepair(); !at.IsZero() {
		words = append(words, repairWord+at.Format(time.RFC3339))
	}
	if len(words) == 1 {
		return ""
	}
	return strings.Join(words, " ")
}

// parseNote leaves out what it cannot read. The patrol finds that damage again.
func parseNote(text string) (positions []int64) {
	text, ok := strings.CutPrefix(text, noteHead)
	if !ok {
		return nil
	}
	for word := range strings.FieldsSeq(text) {
		if p, err := strconv.ParseInt(word, 10, 64); err == nil && p >= 0 && len(positions) <= damage.MaxListed {
			positions = append(positions, p)
		}
	}
	return positions
}

// File is a Note at a path.
type File string

// Suspects implements Note.
func (f File) Suspects(context.Context) (string, error) {
	text, err := os.ReadFile(string(f))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return string(text), err
}

// SetSuspects implements Note.
func (f File) SetSuspects(_ context.Context, text string) error {
	if text == "" {
		return os.RemoveAll(string(f))
	}
	return datadir.WriteFile(string(f), []byte(text))
}

// Another program may change or delete rows of a database. Its traces show that before a request or the patrol meets those rows.

// tracesTime limits the count of the rows. A store that needs longer is left to the patrol.
const tracesTime = 2 * time.Second

// rereading is the state of Prove, whose runs do not overlap.
type rereading struct {
	// updates is drivers.Traces.Updates from before the last reading. asked is set once the traces have been read.
	updates int64
	asked   bool
	// done is closed when the last reading has ended, and is nil before the first. doubt is set if its reason is known to be new.
	done  chan struct{}
	doubt bool
}

// Prove is a condition.Proof. It has the whole log read, but only if the database shows traces of a change.
func (h *Healer) Prove(ctx context.Context, effort condition.Effort) condition.Evidence {
	r := &h.rereading
	if effort == condition.Full && (r.done == nil || wait.Closed(r.done)) {
		h.followTraces(ctx)
	}
	if r.done == nil {
		return condition.Evidence{}
	}
	if !r.doubt { // leave the question time for its answer
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, tracesTime)
		defer cancel()
	}
	if !await(ctx, r.done, nil) && r.doubt {
		return condition.Evidence{State: condition.NotKnown, Text: "rows of the database have changed, and the server is still checking them"}
	}
	return condition.Evidence{}
}

func (h *Healer) followTraces(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, tracesTime)
	defer cancel()
	traces, ok := h.Store.Traces(ctx)
	if !ok {
		return
	}
	r := &h.rereading
	entries, _ := h.damage()
	missing := traces.Missing && (len(entries) == 0 || entries[0].Harm != damage.Unreadable)
	if missing || traces.Updates != r.updates {
		r.done, r.doubt = make(chan struct{}), missing || r.asked // the first count includes all repairs and upgrades of the past
		h.toReread <- r.done
	}
	r.updates, r.asked = traces.Updates, true
}

// keepRereading does the readings, which may outlast a question.
func (h *Healer) keepRereading(ctx context.Context) {
	for {
		select {
		case done := <-h.toReread:
			_ = h.Store.Reread(ctx) // it fails only if the server stops, or if its log has diverged
			h.report()
			close(done)
		case <-ctx.Done():
			return
		}
	}
}
