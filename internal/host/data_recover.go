package host

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"filippo.io/age"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// recovery is one call of Recover.
type recovery struct {
	*Host
	request    *adminpb.StoreRecoverRequest
	identities []age.Identity
	histories  map[string]catalog.History
	listing    *catalog.Listing
	watched    map[string]folderState // by the store's name; nil in a dry run
	mark       archive.Mark           // at the start of the watch
}

// Recover implements keelson.v1.StoreData.
func (d dataService) Recover(request *adminpb.StoreRecoverRequest, stream adminpb.StoreData_RecoverServer) error {
	r := &recovery{Host: d.Host, request: request}
	ctx := contain.With(stream.Context(), func(err error) { d.logger.Error("the recovery of a store has caused a panic", "error", err) })
	ctx = restore.Patiently(ctx, d.logger)
	names, err := r.plan(ctx)
	if err != nil {
		return status.Error(codes.FailedPrecondition, err.Error())
	}
	var sending sync.Mutex
	var g errgroup.Group
	for _, name := range names {
		select {
		case d.replacing <- struct{}{}:
		case <-ctx.Done():
			return errors.Join(ctx.Err(), g.Wait())
		}
		g.Go(func() error {
			resp := &adminpb.StoreRecoverResponse{Name: name, Id: r.histories[name].Present()}
			if err := contain.Call(ctx, func() error { return r.store(ctx, resp) }); err != nil {
				resp.Data = nil
				resp.Error = strings.ToValidUTF8(status.Convert(err).Message(), "\ufffd")
			}
			<-d.replacing
			sending.Lock()
			defer sending.Unlock()
			return stream.Send(resp)
		})
	}
	return g.Wait()
}

// plan returns the names of the stores to look at. It watches the backup first, if any of them is to be recovered.
func (r *recovery) plan(ctx context.Context) (names []string, err error) {
	if r.saver == nil {
		return nil, errors.New("the host keeps no backups: start it with the backup flags of the lost host")
	}
	if r.identities, err = r.identitiesWith(r.request.Identities); err != nil {
		return nil, err
	}
	if r.histories, r.listing, err = r.saver.listBackup(ctx); err != nil {
		return nil, err
	}
	maps.DeleteFunc(r.histories, func(name string, h catalog.History) bool {
		return isPurged(h, r.listing.Stores[name])
	})
	const remedy = `Check the host's backup flags. "keelson store restore --backup-folder" reads a folder that has no entry`
	for _, name := range r.request.Names {
		if r.histories[name] == nil {
			return nil, fmt.Errorf("the catalog in %s has no store %.80q. %s", r.saver.Place, name, remedy)
		}
	}
	switch {
	case len(r.histories) == 0:
		return nil, fmt.Errorf("%s has no catalog with stores. %s", r.saver.Place, remedy)
	case len(r.request.Names) > 0:
		names = slices.Compact(slices.Sorted(slices.Values(r.request.Names)))
	default:
		names = slices.Sorted(maps.Keys(r.histories))
	}
	anyMissing := slices.ContainsFunc(names, func(name string) bool { return lacks(r.histories[name], r.listing.Stores[name]) })
	if r.request.DryRun || !anyMissing {
		return names, nil
	}
	return names, r.watch(ctx)
}

// isPurged reports whether the backup's store was purged. The backup may not have this host's purge yet. e may be nil.
func isPurged(h catalog.History, e *catalog.Entry) bool {
	return h.Present() == "" || !e.Exists() && h.LeadsTo(e)
}

// lacks reports whether the backup has a store, and the host has none of that name. e may be nil.
func lacks(h catalog.History, e *catalog.Entry) bool { return !e.Exists() && !isPurged(h, e) }

// reread returns a name's history and the catalog as they are now, because the plan may be hours old.
func (r *recovery) reread(ctx context.Context, name string) (catalog.History, *catalog.Listing, error) {
	history, err := r.saver.History(ctx, name)
	if err != nil {
		return nil, nil, err
	}
	listing, err := r.catalog.Read(ctx, 0)
	if err == nil && isPurged(history, listing.Stores[name]) {
		err = errors.New("the store was purged meanwhile")
	}
	return history, listing, err
}

// store brings the store resp.Name back, unless the host has it.
func (r *recovery) store(ctx context.Context, resp *adminpb.StoreRecoverResponse) error {
	history, listing, err := r.reread(ctx, resp.Name)
	if err != nil {
		return err
	}
	if e := listing.Stores[resp.Name]; history.LeadsTo(e) {
		resp.Id = e.ID
		resp.State = string(e.State)
		return nil
	}
	resp.Data = new(adminpb.StoreDataResponse)
	b := &backupRestore{
		replacement: &replacement{Host: r.Host, resp: resp.Data}, identities: r.identities,
		request: &adminpb.StoreRestoreRequest{AcceptLoss: r.request.AcceptLoss},
	}
	saved, doubt := r.saver.Read(ctx, history, r.identities)
	if saved == nil || doubt != nil && !r.request.AcceptLoss {
		return recoveryRemedy(doubt)
	}
	if err := r.service.CheckRecreate(saved, listing); err != nil {
		return err
	}
	b.entry = &catalog.Entry{Name: saved.Name, ID: saved.ID}
	fill := func(ctx context.Context, next *catalog.Entry) error {
		if err := b.fill(ctx, r.hosting.RestoreTarget(tenantOf(next))); err != nil {
			return recoveryRemedy(err)
		}
		// The old host may have come back during the restore. Its newer writes would then be missing here.
		return r.confirm(ctx, saved.Name, saved.ID)
	}
	request, err := b.choose(ctx)
	if err == nil {
		err = restore.Check(ctx, request)
	}
	switch {
	case r.request.AcceptLoss && (errors.Is(err, archive.ErrNoBackup) || errors.Is(err, archive.ErrSeveralStores)):
		// Only the settings can be recovered. The empty store stays suspended, because its clients would take it for the truth, and
		// delete what it lacks.
		fill = r.Make
		err = nil
		if saved.State == catalog.Active {
			saved.Past = append(saved.Past, saved.Stamp())
			saved.State = catalog.Suspended
		}
		b.note(`The store is empty. Give it data with "keelson store restore %s", perhaps with --from, and resume it.`, saved.Name)
	case err == nil && r.request.DryRun:
		err = b.carryOut(ctx, restore.Preview)
	}
	if errors.Is(doubt, catalog.ErrForked) {
		b.note("Check the settings: %v.", catalog.ErrForked)
	}
	for _, c := range admin.Conditions(saved) {
		b.note("%s: %v.", c.Name, c)
	}
	resp.Id = saved.ID
	resp.State = string(saved.State)
	if err != nil || r.request.DryRun {
		return recoveryRemedy(err)
	}
	return r.service.Recreate(ctx, saved, fill)
}

// recoveryRemedy is withRemedy for the flags of "keelson store recover". It also knows the errors of a saved catalog.
func recoveryRemedy(err error) error {
	advisor := source.Advisor{Reader: source.HostRecovery}
	switch {
	case errors.Is(err, catalog.ErrSealed):
		return source.WithRemedy(err, advisor.Remedy(archive.ErrNoIdentity))
	case errors.Is(err, catalog.ErrForked):
		return fmt.Errorf("%w. --accept-loss takes one of them", err)
	case errors.Is(err, archive.ErrNoBackup):
		return errors.New("its folder has no continuous backup. " + advisor.Remedy(err))
	}
	return advisor.Explain(err)
}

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
