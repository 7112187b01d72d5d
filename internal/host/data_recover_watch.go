package host

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// The code below notices that the old host still runs. A recovery would then bury the newer writes, and become its rival.

// maxListing is how many folders are listed at a time.
const maxListing = 8

var errOldHostRuns = errors.New("the old host may still run. Stop it, and run the command again. For a drill, use --dry-run or a copy of the backup")

func stillWritten(name string) error {
	return fmt.Errorf("the backup of the store %s has just changed, so %w", name, errOldHostRuns)
}

// keepMarking shows that this host runs, also while all its stores are idle or unloaded. A host that lacks a store of the backup
// writes no mark. So a recovery never sees one of its own host, or of another host on the same database.
func (h *Host) keepMarking(ctx context.Context) error {
	quiet, report := archive.QuietTime(h.settings.backup.continuous), audit.MarkReporter(h.own.checks, h.saver.name)
	for pause := pollInterval; wait.Sleep(ctx, pause); {
		var err error
		pause = pollInterval
		if h.saver.hasAll.Load() {
			err = archive.PutMark(ctx, h.saver.Place, archive.WholeHost, archive.Mark{Tag: rand.Uint64(), Quiet: quiet})
			pause = quiet / 2
		}
		report(err)
	}
	return nil
}

// checkMark returns an error if a host has marked the backup since the start of the watch.
func (r *recovery) checkMark(ctx context.Context) error {
	mark, err := archive.ReadHostMark(ctx, r.saver.Place)
	if err == nil && mark.Tag != r.mark.Tag {
		err = fmt.Errorf("a host has just marked the backup as in use, so %w", errOldHostRuns)
	}
	return err
}

// folderState is the state of a store's folder at one time.
type folderState struct {
	extents []restore.Extent
	quiet   time.Duration // how long the folder must stand still
	err     error
}

func (r *recovery) listFolder(ctx context.Context, folder string) (s folderState) {
	listed, err := r.list(ctx, folder)
	if err != nil {
		return folderState{err: err}
	}
	for _, store := range listed.Stores {
		s.extents = append(s.extents, restore.ExtentOf(store))
		s.quiet = max(s.quiet, restore.QuietTime(store, r.settings.backup.continuous))
	}
	return s
}

// listFolders lists the folders of the stores that the host lacks, and returns them by the store's name.
func (r *recovery) listFolders(ctx context.Context) map[string]folderState {
	var mu sync.Mutex
	var g errgroup.Group
	g.SetLimit(maxListing)
	all := map[string]folderState{}
	for name, history := range r.histories {
		if !lacks(history, r.listing.Stores[name]) {
			continue
		}
		g.Go(func() error {
			s := r.listFolder(ctx, history.Present())
			mu.Lock()
			defer mu.Unlock()
			all[name] = s
			return nil
		})
	}
	_ = g.Wait() // each folder has its own error, which fails only that store
	return all
}

// watch returns an error unless the backup stands still. It also watches the stores that were not named, because those may be busier.
func (r *recovery) watch(ctx context.Context) (err error) {
	if r.mark, err = archive.ReadHostMark(ctx, r.saver.Place); err != nil {
		return err
	}
	r.watched = r.listFolders(ctx)
	quiet := min(r.mark.Quiet, archive.MaxQuiet)
	for _, s := range r.watched {
		quiet = max(quiet, s.quiet)
	}
	r.logger.Info("watching the backup before a recovery, because the old host may still run", "for", quiet.String())
	if !r.saver.sleep(ctx, quiet) {
		return ctx.Err()
	}
	later := r.listFolders(ctx)
	histories, listing, err := r.saver.listBackup(ctx)
	if err != nil {
		return err
	}
	for name, history := range histories {
		a, b := r.watched[name], later[name]
		grown := a.err == nil && b.err == nil && !slices.Equal(a.extents, b.extents)
		entryChanged := !slices.Equal(history, r.histories[name])
		if lacks(history, listing.Stores[name]) && (grown || entryChanged) {
			return stillWritten(name)
		}
	}
	return r.checkMark(ctx)
}

// confirm returns an error if a store's folder or the mark has changed since the start of the watch.
func (r *recovery) confirm(ctx context.Context, name, folder string) error {
	before := r.watched[name]
	now := r.listFolder(ctx, folder)
	if err := errors.Join(before.err, now.err); err != nil {
		return err
	}
	if !slices.Equal(before.extents, now.extents) {
		return stillWritten(name)
	}
	return r.checkMark(ctx)
}
