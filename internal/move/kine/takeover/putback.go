package takeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// This file tells an operator that a copy of kine's table has restored nothing (T5).

const (
	// watchInterval is how often a running server looks at the time of kine's file.
	watchInterval = 2 * time.Second
	// lockTime is how long a note waits for the takeover lock.
	lockTime = 5 * time.Second
	// noteRetry is the pause after a note that could not be written.
	noteRetry = 10 * time.Second
)

// refuseCopy returns an error if kine's table is a copy that was put back beside the store.
func (s *tableAndStore) refuseCopy(ctx context.Context) error {
	if s.File != "" {
		n, err := s.compareFile(ctx)
		if err == nil && n.Found == putBack {
			err = s.condition(putBack)
		}
		return err
	}
	origin, err := s.table.Origin(ctx, s.store.name())
	switch {
	case err != nil:
		s.warnUnnoted(err)
	case origin == kinetable.Replaced:
		return s.condition(putBack)
	case origin == kinetable.Unnoted && !s.DryRun:
		s.warnUnnoted(s.table.NoteTable(ctx, s.store.name()))
	}
	return nil
}

const unnotedText = "Keelson cannot mark kine's table as taken over, so a restored copy of the table may go unnoticed, and kine may be able to serve its old rows"

func (o Options) warnUnnoted(err error) {
	if err != nil {
		o.Logger.Warn(unnotedText, "error", err)
	}
}

func (s *tableAndStore) condition(found finding) condition.Condition {
	table := s.File
	store := s.store.name()
	endpoint := "sqlite://" + s.File
	if s.File == "" {
		table = "kine's table"
		store = "the schema " + store
		endpoint = cmp.Or(datastore.PublicURL(s.Postgres.URL), "URL")
	}
	text := "an older copy of %s was put back, but that restores nothing: the data is in %s"
	if found == changed {
		text = "another program has written %s, but a copy that is put back there restores nothing: the data is in %s"
	}
	return condition.Condition{
		Name: condition.KinePutBack, Text: fmt.Sprintf(text, table, store),
		Remedy: fmt.Sprintf("To go back in time, restore a backup of %s. To keep its current data, run: %s",
			store, condition.Command("keelson", "kine", "accept", "--endpoint", endpoint)),
	}
}

// adoptTable takes kine's table, as it is now, for the one that belongs to the store.
func (s *tableAndStore) adoptTable(ctx context.Context) error {
	if s.File == "" {
		return s.table.NoteTable(ctx, s.store.name())
	}
	n, _ := readNote(s.File) // an unreadable note is replaced
	n.Found = untouched
	n.Serving = n.Serving && s.status.Exists && s.status.Phase == kinetable.Owned // no server runs during a takeover
	return s.advanceSerial(ctx, n)
}

// Accept lets the store go on with its present data, although a copy of kine's table was put back. It replaces kine's file if that is
// damaged. A server may be running.
func Accept(ctx context.Context, o Options) error {
	o.IfThere = true
	err := o.withLock(ctx, func(s *tableAndStore) error {
		switch {
		case !s.hasStore:
			return fmt.Errorf("the store %s is missing", s.store.name())
		case s.status.Revision > s.status.BlockedAt:
			return s.errReplaced()
		case s.DryRun:
			return nil
		}
		if err := s.adoptTable(ctx); err != nil {
			return err
		}
		s.warnUnnoted(s.seal(ctx))
		return nil
	})
	damaged, ok := errors.AsType[*damagedFileError](err)
	if !ok {
		return err
	}
	if o.DryRun {
		o.Logger.Warn("kine's file is damaged. It would be moved aside, and replaced by one without rows", "file", damaged.file)
		return nil
	}
	if err := o.replaceDamaged(ctx); err != nil {
		return fmt.Errorf("replace the damaged file: %w", err)
	}
	return o.withLock(ctx, func(s *tableAndStore) error { return s.adoptTable(ctx) })
}

// Watch notes in kine's SQLite file that a server has started, and reports changes of that file. It also seals the table, in SQLite or
// Postgres, if Run could not. The server must have the store open until it has called stop.
func Watch(ctx context.Context, o Options, conditions *condition.List) (stop func()) {
	if o.File+o.Postgres.URL == "" {
		return func() {}
	}
	o.IfThere = true
	w := &watcher{Options: o, conditions: conditions}
	ctx = context.WithoutCancel(ctx)
	w.note(ctx, func(n *note) { n.Serving = true })
	running, cancel := context.WithCancel(ctx)
	var watching sync.WaitGroup
	watching.Go(func() {
		for (o.File != "" || conditions.Holds(condition.KineUnnoted)) && wait.Sleep(running, watchInterval) {
			if o.File != "" {
				w.poll(running)
			}
			if conditions.Holds(condition.KineUnnoted) && time.Since(w.noted) >= noteRetry {
				w.note(ctx, func(n *note) { n.Serving = true })
			}
		}
	})
	return func() {
		cancel()
		watching.Wait()
		if o.File != "" {
			w.note(ctx, func(n *note) { n.Serving = false })
		}
	}
}

type watcher struct {
	Options
	conditions *condition.List
	// seen is the file at the last poll, and compared is the file at the last comparison.
	seen, compared fileState
	noted          time.Time // the last attempt at a note
}

// note seals the table, and renews the note of a file after an edit. A failure, such as a full disk, stops no server.
func (w *watcher) note(ctx context.Context, edit func(*note)) {
	w.noted = time.Now()
	locking, cancel := context.WithTimeout(ctx, lockTime)
	defer cancel()
	w.report(w.withLock(locking, func(s *tableAndStore) error {
		if s.File == "" {
			return s.seal(locking)
		}
		w.File = s.File // the program may change its working directory
		n, err := w.compare(ctx, s)
		if err != nil || n.Found == putBack { // the copy stays as it is, and shows itself again at the next start
			return err
		}
		edit(&n)
		if err := s.advanceSerial(ctx, n); err != nil {
			return err
		}
		return s.seal(ctx)
	}))
}

// report sets or clears the condition KineUnnoted.
func (w *watcher) report(err error) {
	switch damaged, isDamage := errors.AsType[*damagedFileError](err); {
	case err == nil:
		w.conditions.Clear(condition.KineUnnoted)
	case isDamage:
		w.File = damaged.file
		w.conditions.Set(damaged.condition())
	default:
		remedy := "Check the free space on the disk, and the permissions of " + w.File + " and of the store next to it"
		if w.File == "" {
			remedy = "Check that the server's role owns the tables kine and keelson_note_v1, that it may create a view in their schema, and that no dump or transaction keeps them locked"
		}
		w.conditions.Set(condition.Condition{Name: condition.KineUnnoted, Text: unnotedText + ": " + err.Error(), Remedy: remedy + ". The server tries again"})
	}
}

// poll compares the file once it has changed and come to rest. It only reads.
func (w *watcher) poll(ctx context.Context) {
	info, err := os.Stat(w.File)
	if err != nil {
		return // the next start says what to do
	}
	before := w.seen
	if w.seen = stateOfInfo(info); w.seen != before || w.seen == w.compared {
		return
	}
	w.compared = w.seen
	err = w.withLock(ctx, func(s *tableAndStore) error {
		_, err := w.compare(ctx, s)
		return err
	})
	if err != nil && ctx.Err() == nil {
		w.report(err)
	}
}

func (w *watcher) compare(ctx context.Context, s *tableAndStore) (note, error) {
	n, err := s.compareFile(ctx)
	switch {
	case err != nil:
	case n.Found == untouched:
		w.conditions.Clear(condition.KinePutBack)
	default:
		w.conditions.Set(s.condition(n.Found))
	}
	return n, err
}
