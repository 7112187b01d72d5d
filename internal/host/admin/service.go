// Package admin serves keelson.v1.Stores, which manages the stores of "keelson host", and has the metrics of those stores.
//
// The package must not know sockets, flags or how data are kept. It checks no rights: the host serves it only to administrators.
// All methods are safe for concurrent use, also on several hosts. Any of them may be interrupted at any point, because of these rules:
//
//   - A location is listed in its store's entry before data are made there, and until they are dropped. So no data are forgotten.
//   - A location becomes a store's Location only when it is complete. So no store lacks its data.
//   - Before data are dropped, the catalog marks their location as due, and all hosts take that up. A due location is never used again.
//   - A purged store's entry stays while a location may still be filled. Such a tombstone has no clients, and counts as no store.
//   - A hold ends only by Accept, by new data, or by a purge. The revision is raised before the catalog says so.
//   - Nothing of a store expires while the catalog has lost changes of it. A lost change may have made those data the store's again.
//
// The callback of Catalog.Update may be called again and find its own change. Each one here then changes nothing more.
package admin

import (
	"context"
	"log/slog"
	"os"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
)

// Host is the host on which the service runs. Its methods must be safe for concurrent use.
type Host interface {
	Trust() catalog.Trust
	// Apply takes a listing up at once. It returns when connections are closed and stores are unloaded as the listing demands.
	// It must ignore a listing that is older than its own.
	Apply(ctx context.Context, l *catalog.Listing) error
	// Make creates an empty store at s.Location, durably.
	Make(ctx context.Context, s *catalog.Entry) error
	// Raise settles the lost writes of a store, if its entry or its data know of any. It then returns the new revision, and otherwise 0.
	// The error wraps fs.ErrNotExist if the data are gone.
	Raise(ctx context.Context, s *catalog.Entry) (revision int64, err error)
	// Resumed is called when a store may have data that no backup has. It must not wait.
	Resumed(name string)
	// Drop removes the data at a location, durably. They may be incomplete or missing.
	Drop(ctx context.Context, location string) error
	// Describe returns the flags with which a plain keelson serves a store, and "keelson at" finds its backup. They have no passwords.
	Describe(s *catalog.Entry) (dataFlags, backupFlags []string)
	// Listing returns the listing that the host has applied. It does not wait for the database.
	Listing() *catalog.Listing
	// Stats returns the stores that are loaded on this host, or have failed here, by name.
	Stats() map[string]Stats
	Health() Health
	// Check looks for the conditions of the host and its stores, until that is done or ctx ends.
	Check(ctx context.Context)
	// Prove gathers the evidence of each store, by name. The answers lack the host's conditions.
	Prove(ctx context.Context, within time.Duration) map[string]condition.Answer
}

// Stats is what a host knows about one store.
type Stats struct {
	// Loaded is false for a store that has failed. Only LastError is set then.
	Loaded      bool
	Connections int
	Revision    int64
	Keys        int64
	// Bytes is the size that counts against Quota.
	Bytes, Quota int64
	// Alarms has the raised alarms, such as NOSPACE.
	Alarms []string
	// Requests and Writes count from the time when the store was loaded.
	Requests, Writes int64
	// ClientBytes is the memory of open requests and unread answers. Slowed is how long the store was slowed down for the others.
	ClientBytes int64
	Slowed      time.Duration
	// BackupFailing is set if this host's last attempt at a backup of the store has failed.
	BackupFailing bool
	// Promises is what a loaded store has found at its last check.
	Promises condition.Answer
	// LastError is why the store last failed, or "".
	LastError string
}

// Options configure a Service. All fields are required.
type Options struct {
	Catalog catalog.Catalog
	Host    Host
	// Logger gets a line for each change.
	Logger *slog.Logger
}

// Service is the server of keelson.v1.Stores.
type Service struct {
	adminpb.UnimplementedStoresServer
	catalog catalog.Catalog
	host    Host
	logger  *slog.Logger
}

// New returns the service. The host must call Sweep every few minutes.
func New(o Options) *Service { return &Service{catalog: o.Catalog, host: o.Host, logger: o.Logger} }

// Ping implements keelson.v1.Stores.
func (s *Service) Ping(context.Context, *adminpb.StorePingRequest) (*adminpb.StorePingResponse, error) {
	machine, _ := os.Hostname()
	return &adminpb.StorePingResponse{Machine: valid(machine)}, nil
}

// Administrator names the caller for the log: by the common name of its certificate, or as the admin socket.
func Administrator(ctx context.Context) string {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return "(the host itself)"
	}
	if info, ok := p.AuthInfo.(credentials.TLSInfo); ok && len(info.State.PeerCertificates) > 0 {
		return info.State.PeerCertificates[0].Subject.String()
	}
	return "(admin socket)"
}

func (s *Service) log(ctx context.Context, message, name string, args ...any) {
	s.logger.Info(message, append([]any{"store", name, "administrator", Administrator(ctx)}, args...)...)
}

// tombstone reports whether an entry is all that is left of a purged store.
func tombstone(e *catalog.Entry) bool { return e.State == catalog.Deleted && e.Location == "" }

// read returns the current entry of a store, and the listing that has it.
func (s *Service) read(ctx context.Context, name string) (*catalog.Entry, *catalog.Listing, error) {
	all, err := s.catalog.Read(ctx, 0)
	if err != nil {
		return nil, nil, unavailable(err)
	}
	e, err := find(all, name)
	return e, all, err
}

// find returns the entry of a store.
func find(all *catalog.Listing, name string) (*catalog.Entry, error) {
	if e := all.Stores[name]; e != nil && !tombstone(e) {
		return e, nil
	}
	if err := catalog.CheckName(name); err != nil {
		return nil, invalid(err)
	}
	if meant := human.DidYouMean(name, names(all)); meant != "" {
		return nil, status.Errorf(codes.NotFound, "there is no store %q. Did you mean %q?", name, meant)
	}
	return nil, status.Errorf(codes.NotFound, `there is no store %q: see "keelson store list"`, name)
}

// names returns the sorted names of all stores.
func names(all *catalog.Listing) (list []string) {
	for name, e := range all.Stores {
		if !tombstone(e) {
			list = append(list, name)
		}
	}
	slices.Sort(list)
	return list
}

// edited returns a copy of an entry in which the fields and the elements of Retired may be changed.
func edited(e *catalog.Entry) *catalog.Entry {
	next := *e
	next.Retired, next.OneCopyDamaged = slices.Clone(e.Retired), false
	return &next
}

// edit is the callback of Catalog.Update.
type edit = func(all *catalog.Listing, now time.Time) (*catalog.Entry, error)

// update is like Catalog.Update, but returns gRPC's errors.
func (s *Service) update(ctx context.Context, name string, change edit) (*catalog.Listing, error) {
	l, err := s.catalog.Update(ctx, name, change)
	return l, unavailable(err)
}

// awaitTime bounds the wait for the hosts. It is below the commands' default timeout, so that the error can name the late hosts.
const awaitTime = 90 * time.Second

// await returns when all running hosts have taken up a listing. By then they have closed the connections that it does not admit.
func (s *Service) await(ctx context.Context, l *catalog.Listing) error {
	ctx, cancel := context.WithTimeout(ctx, awaitTime)
	defer cancel()
	if err := s.host.Apply(ctx, l); err != nil {
		return err
	}
	return s.catalog.AwaitHosts(ctx, l.Version)
}

// publish is like await, for a listing with a change that stays.
func (s *Service) publish(ctx context.Context, l *catalog.Listing) error {
	if err := s.await(ctx, l); err != nil {
		return status.Errorf(codes.Unavailable, "the change is saved, but not every host has carried it out yet: %v. Run the command again", err)
	}
	return nil
}

func invalid(err error) error { return status.Error(codes.InvalidArgument, err.Error()) }

// unavailable gives the code UNAVAILABLE to an error that has no code yet.
func unavailable(err error) error {
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.Error(codes.Unavailable, err.Error())
}

// DamageAdvice describes a store in the state catalog.Damaged.
const DamageAdvice = "its entry in the catalog is damaged, so no client can connect. Its data is untouched: see docs/advanced/many-stores.md#a-damaged-entry"

// wrongState returns the error for a store that is damaged, deleted or not yet made.
func wrongState(e *catalog.Entry) error {
	if e.State == catalog.Damaged {
		return status.Errorf(codes.FailedPrecondition, "the store %q: %s", e.Name, DamageAdvice)
	}
	if e.Recovering {
		return status.Errorf(codes.FailedPrecondition, `the store %q is being recovered. If that was interrupted, run "keelson store recover" again`, e.Name)
	}
	if e.State == catalog.Creating {
		return status.Errorf(codes.FailedPrecondition, `the store %q is still being created. If that was interrupted, run "keelson store create" again, or delete the store`, e.Name)
	}
	return status.Errorf(codes.FailedPrecondition, `the store %q is deleted: "keelson store resume %[1]s" brings it back, and "keelson store delete --purge %[1]s" frees its name`, e.Name)
}
