package takeover

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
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

func (o Options) warnUnnoted(err error) {
	if err != nil {
		o.Logger.Warn("kine's table cannot be noted, so a copy that is put back may go unnoticed", "error", err)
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
	text := "an older copy of %s was put back, but that restores nothing: the data are in %s"
	if found == changed {
		text = "another program has written %s, but a copy that is put back there restores nothing: the data are in %s"
	}
	return condition.Condition{
		Name: condition.KinePutBack, Text: fmt.Sprintf(text, table, store),
		Remedy: fmt.Sprintf("To go back in time, restore a backup of %s. To go on with its present data, run: %s",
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

// Accept lets the store go on with its present data, although a copy of kine's table was put back. A server may be running.
func Accept(ctx context.Context, o Options) error {
	o.IfThere = true
	return o.withLock(ctx, func(s *tableAndStore) error {
		switch {
		case !s.hasStore:
			return fmt.Errorf("the store %s is missing", s.store.name())
		case s.status.Revision > s.status.BlockedAt:
			return s.errReplaced()
		case s.DryRun:
			return nil
		}
		return s.adoptTable(ctx)
	})
}

// Watch notes in kine's SQLite file that a server has started, and reports changes of that file. The server must have the store open
// until it has called stop. For Postgres, Watch does nothing.
func Watch(ctx context.Context, o Options, conditions *condition.List) (stop func()) {
	if o.File == "" {
		return func() {}
	}
	o.IfThere = true
	w := &watcher{Options: o, conditions: conditions}
	ctx = context.WithoutCancel(ctx)
	w.note(ctx, func(n *note) { n.Serving = true })
	running, cancel := context.WithCancel(ctx)
	var watching sync.WaitGroup
	watching.Go(func() {
		for wait.Sleep(running, watchInterval) {
			w.poll(running)
			if conditions.Holds(condition.KineUnnoted) && time.Since(w.noted) >= noteRetry {
				w.note(ctx, func(n *note) { n.Serving = true })
			}
		}
	})
	return func() {
		cancel()
		watching.Wait()
		w.note(ctx, func(n *note) { n.Serving = false })
	}
}

type watcher struct {
	Options
	conditions *condition.List
	// seen is the file at the last poll, and compared is the file at the last comparison.
	seen, compared fileState
	noted          time.Time // the last attempt at a note
}

// note renews the note after an edit. A failure, such as a full disk, stops no server.
func (w *watcher) note(ctx context.Context, edit func(*note)) {
	w.noted = time.Now()
	locking, cancel := context.WithTimeout(ctx, lockTime)
	defer cancel()
	err := w.withLock(locking, func(s *tableAndStore) error {
		w.File = s.File // the program may change its working directory
		n, err := w.compare(ctx, s)
		if err != nil || n.Found == putBack { // the copy stays as it is, and shows itself again at the next start
			return err
		}
		edit(&n)
		return s.advanceSerial(ctx, n)
	})
	if err == nil {
		w.conditions.Clear(condition.KineUnnoted)
		return
	}
	w.conditions.Set(condition.Condition{
		Name: condition.KineUnnoted, Text: "kine's table cannot be noted, so a copy that is put back may go unnoticed: " + err.Error(),
		Remedy: "Check the room on the disk, and the rights of " + w.File + " and of the store beside it. The server tries again",
	})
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
		w.Logger.Warn("kine's file has changed, and cannot be read", "error", err)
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
