package host

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"filippo.io/age"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/host/catalogbackup"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// recovery is one call of Recover.
type recovery struct {
	*Host
	request    *adminpb.StoreRecoverRequest
	identities []age.Identity
	histories  map[string]catalogbackup.History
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
	maps.DeleteFunc(r.histories, func(name string, h catalogbackup.History) bool {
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
func isPurged(h catalogbackup.History, e *catalog.Entry) bool {
	return h.Present() == "" || !e.Exists() && h.LeadsTo(e)
}

// lacks reports whether the backup has a store, and the host has none of that name. e may be nil.
func lacks(h catalogbackup.History, e *catalog.Entry) bool { return !e.Exists() && !isPurged(h, e) }

// reread returns a name's history and the catalog as they are now, because the plan may be hours old.
func (r *recovery) reread(ctx context.Context, name string) (catalogbackup.History, *catalog.Listing, error) {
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
	if errors.Is(doubt, catalogbackup.ErrForked) {
		b.note("Check the settings: %v.", catalogbackup.ErrForked)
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
	case errors.Is(err, catalogbackup.ErrSealed):
		return source.WithRemedy(err, advisor.Remedy(archive.ErrNoIdentity))
	case errors.Is(err, catalogbackup.ErrForked):
		return fmt.Errorf("%w. --accept-loss takes one of them", err)
	case errors.Is(err, archive.ErrNoBackup):
		return errors.New("its folder has no continuous backup. " + advisor.Remedy(err))
	}
	return advisor.Explain(err)
}
