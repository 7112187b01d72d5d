// Package standby copies another etcd or Keelson into a store, passes the store's clients on to that source, and takes over from it.
// DESIGN.md explains why at most one of the two takes writes. The package knows no flags and no Raft. Attach adds a Standby to a store.
//
// Every server of the store watches the source's endpoints (source.go), and passes calls on (relay.go). The server in charge also makes
// the copy (copy.go, follow.go) and the cutover (cutover.go, fence.go). The servers share nothing but the record in their log, mvcc.Standby.
//
// A Standby is safe for concurrent use.
package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Options configures a Standby. All fields but Source, Relaxed and MayLoseCommits are required.
type Options struct {
	// Source says how the source is reached. It is nil without --standby-of. The Standby then starts no goroutine.
	Source *etcdclient.Options
	// InCharge reports whether this server makes the copy. For a moment two servers may say so.
	InCharge func() bool
	// Swap replaces the record, unless it differs from old. It works at every server, also if the one in charge lacks --standby-of.
	Swap func(_ context.Context, old, next mvcc.Standby) error
	// Answered is called with the header of the source's response to each poll, before any client is passed to that source. Optional.
	Answered func(*pb.ResponseHeader)
	// Room returns the size of the store, and its quota. A quota of 0 is none.
	Room func(context.Context) (size, quota int64, err error)
	// Dir returns the directory for the source's snapshot.
	Dir func() string
	// Timeout is how long a call waits for the source to become usable.
	Timeout time.Duration
	// Relaxed is set if this store may lose acknowledged writes. Another standby then refuses it as a source.
	Relaxed bool
	// MayLoseCommits is set if the log may lose its end without a trace, as Postgres may. A cutover then seals its fence: see recordOwner.
	MayLoseCommits bool
	// Settings are this server's. A cutover compares them with those of the source.
	Settings *standbypb.Settings
	Logger   *slog.Logger
	Machine  machine.Machine
}

// Standby is one server's part of a standby. Every store has one, because another server may make the store a standby.
type Standby struct {
	opts    Options
	store   *sqllog.Store // set when the store opens
	source  *source       // nil without Options.Source
	started time.Time

	// owned ends when this server's lessor has seen the cutover. The server answers all calls itself from then on.
	owned     context.Context
	noteOwned context.CancelFunc
	// recorded is signalled when the record changes, and advanced after each commit.
	recorded, advanced notifier

	passed relayLog
	// failure is why this server, which is in charge, cannot keep the copy up to date.
	failure atomic.Pointer[failure]
	// copying is set while this server copies a snapshot.
	copying atomic.Pointer[progress]
	// nextDownload is the time that the next download may take, or 0 for the usual time. Only copyWhileInCharge uses it.
	nextDownload time.Duration
	// cutting is locked while this server makes an attempt.
	cutting wait.Mutex
	// proved is when the last comparison of all keys ended. It is nil if the source may have changed its history since.
	proved atomic.Pointer[time.Time]
}

// failure is a run of failed attempts to copy. since is the time of the first one.
type failure struct {
	err   error
	since time.Time
	// diskFull is set if the directory for the snapshot has no room.
	diskFull bool
}

// New returns a Standby without a store. Servers use Attach.
func New(o Options) *Standby {
	s := &Standby{opts: o, started: time.Now()}
	s.owned, s.noteOwned = context.WithCancel(context.Background())
	if o.Source != nil {
		s.source = newSource(*o.Source, o.Logger)
	}
	return s
}

var errHasData = errors.New("--standby-of needs an empty store, but this one has data of its own, or was restored from a backup. " +
	"To copy the source, start with an empty data directory or database. " +
	"To serve this data instead, stop the source for good, and remove --standby-of")

// refuseData keeps a store with data of its own from becoming a standby. The copy would mix two histories under the same revisions.
func (s *Standby) refuseData(ix *mvcc.Index) error {
	if s.source != nil && ix.Standby().Phase == 0 && !ix.Empty() {
		return errHasData
	}
	return nil
}

// Observe is an sqllog.Observer. It must come after the lessor's.
func (s *Standby) Observe(u sqllog.Update) {
	if u.Standby {
		if u.Index.Standby().Phase == mvcc.Owner {
			s.noteOwned()
		}
		s.recorded.signal()
	}
	if u.Index != nil {
		s.advanced.signal()
	}
}

func (s *Standby) record() mvcc.Standby { return s.store.Index().Standby() }

// Active reports whether the source may still own the store.
func (s *Standby) Active() bool {
	if s.source == nil {
		return s.record().Active()
	}
	return s.owned.Err() == nil
}

// AwaitCopy returns true once the store has had a whole copy, or at once if it is no standby. It returns false if ctx ends first.
func (s *Standby) AwaitCopy(ctx context.Context) bool {
	for {
		changed := s.recorded.next()
		if !s.Active() || wholeRevision(s.store.Index()) > 0 {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// wholeRevision returns the revision of the last whole copy, or 0.
func wholeRevision(ix *mvcc.Index) int64 {
	if r := ix.Standby(); r.Phase == 0 || r.Phase == mvcc.Copying {
		return r.Whole
	}
	return ix.Rev
}

// tick is how often a server looks whether it is in charge.
const tick = 100 * time.Millisecond

// Run works until ctx ends, or until the store is the owner and its source is fenced.
func (s *Standby) Run(ctx context.Context) error {
	if s.source == nil {
		return nil
	}
	ix, err := s.store.Linearizable(ctx)
	for ; err != nil; ix, err = s.store.Linearizable(ctx) {
		if !wait.Sleep(ctx, tick) {
			return nil
		}
	}
	if err := s.refuseData(ix); err != nil {
		return err
	}
	if ix.Standby().Phase != mvcc.Owner {
		if err := s.standBy(ctx); err != nil {
			return err
		}
	}
	s.fenceLostSource(ctx)
	return nil
}

// standBy runs the tasks of a standby until it is the owner.
func (s *Standby) standBy(ctx context.Context) error {
	if err := s.source.unusable; err != nil {
		return fmt.Errorf("--standby-of: %w", err)
	}
	ctx, stop := until(ctx, s.owned)
	defer stop()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(contain.Task(ctx, func() error { return s.claimStore(ctx) }))
	for _, task := range []func(context.Context){s.watchSource, s.copyWhileInCharge, s.undoAttempts} {
		g.Go(contain.Task(ctx, func() error { task(ctx); return nil }))
	}
	return g.Wait()
}

// claimStore writes the first record as soon as the source answers. From then on the evaluator refuses the clients' requests at every
// server. Every server tries, because one without --standby-of would serve the empty store as its own. claimStore fails if such a server
// has taken a write.
func (s *Standby) claimStore(ctx context.Context) error {
	for ix := s.store.Index(); ix.Standby().Phase == 0; ix = s.store.Index() {
		if err := s.refuseData(ix); err != nil {
			return err
		}
		if l, _ := s.source.state(); l != nil {
			s.trySwap(ctx, ix.Standby(), mvcc.Standby{Phase: mvcc.Copying, ID: rand.Uint32(), Source: l.about.cluster})
		}
		if !wait.Sleep(ctx, tick) {
			break
		}
	}
	return nil
}

// Close closes the connections to the source. Run must have returned.
func (s *Standby) Close() {
	if s.source != nil {
		s.source.close()
	}
}

// until returns a context that ends with either of the two.
func until(ctx, other context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	forget := context.AfterFunc(other, cancel)
	return ctx, func() {
		forget()
		cancel()
	}
}

// commit sends a request to the log. It fails on a Raft follower.
func (s *Standby) commit(ctx context.Context, m *mvcc.Mirror) error {
	_, err := s.store.Do(ctx, m, sizeOf(m.Changes))
	return err
}

// trySwap writes next as the record, unless the record differs from old. It is for a caller that tries again. It reports whether the record
// is known to be replaced: after false the swap may still take effect.
func (s *Standby) trySwap(ctx context.Context, old, next mvcc.Standby) bool {
	ctx, cancel := context.WithTimeout(ctx, s.opts.Timeout)
	defer cancel()
	return s.opts.Swap(ctx, old, next) == nil
}

// notifier wakes the goroutines that wait for an event. It costs next to nothing while none does. The zero value is ready.
type notifier struct {
	waiting atomic.Pointer[chan struct{}]
}

// next returns a channel that the next signal closes.
func (b *notifier) next() <-chan struct{} {
	for {
		if c := b.waiting.Load(); c != nil {
			return *c
		}
		b.waiting.CompareAndSwap(nil, new(make(chan struct{})))
	}
}

func (b *notifier) signal() {
	if c := b.waiting.Swap(nil); c != nil {
		close(*c)
	}
}

// pause waits until the channel is ready or d has passed. It returns false if ctx ends first.
func pause(ctx context.Context, d time.Duration, early <-chan struct{}) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-early:
	case <-timer.C:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// Register adds the service keelson.v1.Standby. standby.proto documents its methods.
func (s *Standby) Register(g *grpc.Server) { standbypb.RegisterStandbyServer(g, service{Standby: s}) }

type service struct {
	*Standby
	standbypb.UnsafeStandbyServer
}

// refused returns the error of a request that has changed nothing.
func refused(err error) error { return status.Error(codes.FailedPrecondition, plain(err).Error()) }

func (s service) State(ctx context.Context, _ *standbypb.StateRequest) (_ *standbypb.StateResponse, err error) {
	ix, active := s.store.Index(), s.Active()
	if active {
		if ix, err = s.currentIndex(ctx); err != nil {
			return nil, err
		}
	}
	record := ix.Standby()
	resp := &standbypb.StateResponse{
		Phase: standbypb.Phase(record.Phase), InCharge: s.opts.InCharge(), Revision: wholeRevision(ix), Diverged: record.Diverged,
		UptimeMs: time.Since(s.started).Milliseconds(), Relaxed: s.opts.Relaxed, Id: record.ID, Settings: s.opts.Settings,
	}
	switch {
	case active && record.Phase == 0:
		resp.Phase = standbypb.Phase_PHASE_COPYING
	case record.Phase == mvcc.Cutting && record.Diverged != "": // the attempt has ended, and only its fence stays
		resp.Phase = standbypb.Phase_PHASE_FOLLOWING
	}
	if resp.Revision > 0 {
		resp.Keys = ix.Count(mvcc.Everything, resp.Revision)
	}
	if s.source == nil {
		if record.Active() {
			resp.SourceTrouble = errNoFlag.Error()
		}
		return resp, nil
	}
	resp.Source = s.opts.Source.Endpoints
	if last := s.source.last(); last.revision > 0 {
		resp.SourceRevision, resp.SourceAgeMs = last.revision, time.Since(last.at).Milliseconds()
	}
	if _, trouble := s.source.state(); trouble != nil && record.Phase != mvcc.Owner {
		resp.SourceTrouble = trouble.Error()
	}
	return resp, nil
}

func (s service) Passed(ctx context.Context, _ *standbypb.PassedRequest) (*standbypb.PassedResponse, error) {
	return s.passed.report(ctx), nil
}

// currentIndex reads the index linearizably. A server that is cut off must not report a phase that the others have left.
func (s service) currentIndex(ctx context.Context) (*mvcc.Index, error) {
	ix, err := s.store.Linearizable(ctx)
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "keelson: the standby cannot read its own state: %v", err)
	}
	return ix, nil
}

// admit returns the current index if this server is in charge of a standby.
func (s service) admit(ctx context.Context, needsSource bool) (*mvcc.Index, error) {
	ix, err := s.currentIndex(ctx)
	switch {
	case err != nil:
		return nil, err
	case ix.Standby().Phase == mvcc.Owner:
		return nil, refused(errors.New("the store has taken over already"))
	case !s.Active():
		return nil, refused(errors.New("the store is not a standby: start an empty one with --standby-of"))
	case !s.opts.InCharge():
		return nil, status.Error(codes.Unavailable, "keelson: another server of the standby is in charge")
	case needsSource && s.source == nil:
		return nil, refused(errNoFlag)
	}
	return ix, nil
}

func (s service) Survey(ctx context.Context, r *standbypb.SurveyRequest) (*standbypb.SurveyResponse, error) {
	ix, err := s.admit(ctx, !r.AcceptLoss)
	if err != nil {
		return nil, err
	}
	if r.AcceptLoss {
		resp := new(standbypb.SurveyResponse)
		if err := s.mayAcceptLoss(ctx, ix); err != nil {
			resp.Obstacles = []string{"The standby must not take over without its source: " + plain(err).Error() + "."}
		}
		return resp, nil
	}
	return s.survey(ctx, ix, r)
}

func (s service) Prove(ctx context.Context, _ *standbypb.ProveRequest) (*standbypb.ProveResponse, error) {
	if _, err := s.admit(ctx, true); err != nil {
		return nil, err
	}
	resp, err := s.prove(ctx)
	if err != nil {
		return nil, refused(err)
	}
	return resp, nil
}

const (
	// defaultPause is below the two seconds that kube-apiserver allows its check of the store.
	defaultPause = 1500 * time.Millisecond
	longestPause = time.Minute
)

func (s service) Cutover(ctx context.Context, r *standbypb.CutoverRequest) (*standbypb.CutoverResponse, error) {
	if r.MaxPauseMs < 0 || r.MaxPauseMs > longestPause.Milliseconds() {
		return nil, status.Errorf(codes.InvalidArgument, "the pause may take up to %v", longestPause)
	}
	if !s.cutting.TryLock() {
		return nil, refused(errors.New("another attempt at a cutover has not finished yet. Try again in a moment"))
	}
	defer s.cutting.Unlock()
	ix, err := s.admit(ctx, !r.AcceptLoss)
	if err != nil {
		return nil, err
	}
	if r.AcceptLoss {
		return s.acceptLoss(ctx, ix)
	}
	return s.cutover(ctx, cmp.Or(time.Duration(r.MaxPauseMs)*time.Millisecond, defaultPause))
}
