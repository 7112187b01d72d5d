package standby

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// divergence says why the source does not continue the copy. The copy then stays as it is, because it may have writes that the source has
// lost.
type divergence string

func (d divergence) Error() string { return string(d) }

func diverged(format string, args ...any) error { return divergence(fmt.Sprintf(format, args...)) }

// errBehind means that the source has compacted changes that the copy lacks.
var errBehind = errors.New("the copy has fallen behind a compaction of the source")

// copyWhileInCharge keeps the copy up to date whenever this server is in charge.
func (s *Standby) copyWhileInCharge(ctx context.Context) {
	snapshots := wait.Backoff{First: time.Second, Max: time.Minute} // each attempt is a load on the source
	failed := 0                                                     // the copies in a row that have not caught up
	for ; ctx.Err() == nil; wait.Sleep(ctx, tick) {
		l, _ := s.source.state()
		mayCopy := s.opts.InCharge() && l != nil && s.record().Diverged == ""
		if !mayCopy {
			s.failure.Store(nil)
			continue
		}
		turn, stop := s.whileInCharge(ctx)
		err := s.follow(turn, l)
		caughtUp := !errors.Is(err, errBehind)
		if !caughtUp {
			failed++
			caughtUp, err = s.copyAndFollow(turn, l)
		}
		if caughtUp {
			failed = 0
		}
		if d, ok := errors.AsType[divergence](err); ok {
			err = s.recordDivergence(turn, d)
		}
		cancelled := turn.Err() != nil || l.inUse.Err() != nil && isCanceled(err) // the source's own condition says why
		if err != nil && !errors.Is(err, errBehind) && !cancelled {
			s.noteFailure(err)
		}
		wait.Sleep(turn, snapshots.Pause(failed))
		stop()
	}
}

func isCanceled(err error) bool {
	return errors.Is(err, context.Canceled) || status.Code(err) == codes.Canceled
}

// whileInCharge returns a context that ends when this server is no longer in charge.
func (s *Standby) whileInCharge(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		for wait.Sleep(ctx, tick) && s.opts.InCharge() {
		}
	}()
	return ctx, cancel
}

func (s *Standby) noteFailure(err error) {
	f := &failure{err: plain(err), since: time.Now(), diskFull: errors.Is(err, syscall.ENOSPC) || errors.Is(err, errNoScratch)}
	if old := s.failure.Load(); old != nil {
		f.since = old.since
	} else {
		s.opts.Logger.Warn("the standby cannot keep its copy up to date, trying again", "error", f.err)
	}
	s.failure.Store(f)
}

// recordDivergence stops the copy for good, at all servers. It also records how far the source has got, because clients may have seen those
// revisions. It leaves an attempt alone, which cannot succeed now and so is given up first.
func (s *Standby) recordDivergence(ctx context.Context, why divergence) error {
	record := s.record()
	if record.Phase == mvcc.Cutting || !record.Active() {
		return why
	}
	next := record
	next.Diverged, next.Seen = string(why), s.highestSeen(ctx)
	if err := s.opts.Swap(ctx, record, next); err != nil {
		return err
	}
	s.opts.Logger.Error("the standby keeps its copy, and no longer follows its source", "why", why)
	return nil
}

// follow applies the source's changes until that fails. It returns errBehind if a snapshot is needed.
func (s *Standby) follow(ctx context.Context, l *link) error {
	ctx, stop := until(ctx, l.inUse)
	defer stop()
	ix, err := s.store.Linearizable(ctx)
	if err != nil {
		return err
	}
	if record := ix.Standby(); record.Diverged != "" || !record.Active() {
		return nil
	}
	s.proved.Store(nil) // the source may have gone back since the last watch
	if err := checkContinues(ctx, l, ix); err != nil {
		return err
	}
	f := s.openFeed(ctx, l, ix.Rev, nil) // the copy's last revision shows whether the source has the same history
	defer f.close()
	return s.apply(ctx, l, f, ix)
}

// apply continues the copy ix with a feed until that fails.
func (s *Standby) apply(ctx context.Context, l *link, f *feed, ix *mvcc.Index) error {
	ctx, stop := until(ctx, l.inUse)
	defer stop()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(contain.Task(ctx, func() error { return s.applyReceived(ctx, l, ix, f) }))
	g.Go(contain.Task(ctx, func() error { return s.followTheRest(ctx, l) }))
	return g.Wait()
}

// checkContinues compares what a watch cannot show: the source must still have the copy's revision, with as many keys. A source that was
// restored while no watch ran could otherwise continue the copy with another history.
func checkContinues(ctx context.Context, l *link, ix *mvcc.Index) error {
	record := ix.Standby()
	h, err := revisionOf(ctx, l.conn)
	switch {
	case err != nil:
		return err
	case h.ClusterId != record.Source:
		return otherCluster(h.ClusterId, record.Source)
	case h.Revision < ix.Rev:
		return diverged("the source has gone back to revision %d, and the copy has revision %d", h.Revision, ix.Rev)
	case record.Phase == mvcc.Copying:
		return errBehind
	}
	all, err := countKeys(ctx, l.conn, ix.Rev)
	if err == nil && all.Count != ix.Keys() {
		return diverged("at revision %d the source has %d keys, and the copy has %d", ix.Rev, all.Count, ix.Keys())
	}
	return err
}

// applyReceived commits what has arrived during the last commit. ix is the copy before the first commit.
func (s *Standby) applyReceived(ctx context.Context, l *link, ix *mvcc.Index, f *feed) error {
	w := s.newWriter(ix, l.conn)
	for {
		r, err := f.next(ctx)
		if err != nil {
			return err
		}
		newWatch := r.Created
		err = s.addEvents(ctx, w, ix, r.Events)
		if err == nil && (f.idle() || newWatch) {
			err = w.flush(ctx)
		}
		if err == nil && newWatch { // the source may have gone back between the two watches
			ix = s.store.Index()
			if err = checkContinues(ctx, l, ix); errors.Is(err, errBehind) {
				err = nil // the spool has what the source has compacted
			}
		}
		if errors.Is(err, mvcc.ErrUnfit) {
			// Some versions of etcd drop the deletions at the compact revision from a watch that is behind. That gap is no divergence.
			if compacted, failed := isCompacted(ctx, l.conn, s.store.Index().Rev); failed != nil || compacted {
				return errors.Join(failed, errBehind)
			}
			return divergence(err.Error())
		}
		if err != nil {
			return err
		}
	}
}

// addEvents gives the writer the events that follow the copy ix. It compares those of the copy's last revision with the copy.
func (s *Standby) addEvents(ctx context.Context, w *writer, ix *mvcc.Index, events []*mvccpb.Event) error {
	events = slices.DeleteFunc(events, func(e *mvccpb.Event) bool { return e.Kv.GetModRevision() < ix.Rev }) // the snapshot had them
	known := 0
	for known < len(events) && events[known].Kv.GetModRevision() <= ix.Rev {
		known++
	}
	if err := s.checkKnown(ctx, ix, events[:known]); err != nil {
		return err
	}
	var revision int64
	var sub int32
	for _, e := range events[known:] {
		if e.Kv.GetModRevision() != revision {
			revision, sub = e.Kv.GetModRevision(), 0
		}
		if err := w.add(ctx, changeOf(e.Kv, sub)); err != nil {
			return err
		}
		sub++
	}
	return nil
}

// changeOf converts a key of the source. A deleted key has the version 0.
func changeOf(kv *mvccpb.KeyValue, sub int32) mvcc.Event {
	return mvcc.Event{Key: string(kv.GetKey()), Value: kv.GetValue(), Version: mvcc.Version{
		Main: kv.GetModRevision(), Sub: sub, Create: kv.GetCreateRevision(), Count: kv.GetVersion(), Lease: kv.GetLease(),
	}}
}

// checkKnown compares the changes of the copy's last revision with the copy. If the revision changes a key twice, the last one counts.
func (s *Standby) checkKnown(ctx context.Context, ix *mvcc.Index, events []*mvccpb.Event) error {
	checked := make(map[string]bool, len(events))
	for _, e := range slices.Backward(events) {
		c := changeOf(e.Kv, 0)
		if checked[c.Key] {
			continue
		}
		checked[c.Key] = true
		v := ix.Get(c.Key, ix.Rev)
		same := v == nil && c.Tombstone()
		if sameVersion(v, &c) {
			values, err := s.store.Values(ctx, []int64{v.Position})
			if err != nil {
				return err
			}
			same = bytes.Equal(values[0], c.Value)
		}
		if !same {
			return diverged("the source has another revision %d than the copy: the key %.200q differs", c.Main, c.Key)
		}
	}
	return nil
}

// sameVersion compares all but the bytes of the values.
func sameVersion(v *mvcc.Version, c *mvcc.Event) bool {
	return v != nil && v.Main == c.Main && v.Create == c.Create && v.Count == c.Count && v.Lease == c.Lease && int(v.Size) == len(c.Value)
}

// leasesEvery is the time between two lists of the source's leases.
const leasesEvery = 10 * time.Second

// followTheRest polls what a watch does not show: compactions, and leases without keys.
func (s *Standby) followTheRest(ctx context.Context, l *link) error {
	var listed time.Time
	for wait.Sleep(ctx, pollEvery) {
		compact, err := compactionOf(ctx, l.conn, s.store.Index())
		if err == nil && compact > 0 {
			err = s.commit(ctx, &mvcc.Mirror{Compact: compact})
		}
		if err == nil && time.Since(listed) >= leasesEvery {
			listed, err = time.Now(), s.followLeases(ctx, l.conn)
		}
		if err != nil {
			return err
		}
		s.failure.Store(nil)
	}
	return ctx.Err()
}

// compactionOf returns the source's compact revision, but at most the copy's revision. It returns 0 if the copy is compacted that far.
// No response has that number without the cost of a watch, so the function searches for the first revision that can be read.
func compactionOf(ctx context.Context, conn *etcdclient.Conn, ix *mvcc.Index) (int64, error) {
	gone, kept := max(ix.Compact, 1), ix.Rev
	if gone == kept {
		return 0, nil
	}
	if compacted, err := isCompacted(ctx, conn, gone); err != nil || !compacted {
		return 0, err
	}
	for kept-gone > 1 {
		middle := gone + (kept-gone)/2
		compacted, err := isCompacted(ctx, conn, middle)
		switch {
		case err != nil:
			return 0, err
		case compacted:
			gone = middle
		default:
			kept = middle
		}
	}
	return kept, nil
}

// isCompacted asks only the member itself. That member has sent the revision's events, or was probed after the fence.
func isCompacted(ctx context.Context, conn *etcdclient.Conn, revision int64) (bool, error) {
	_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: probeKey, CountOnly: true, Revision: revision, Serializable: true})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return true, nil
	}
	return false, err
}

const lookupsAtOnce = 64

// lookUp returns the granted TTLs of leases. It leaves out the leases that have ended.
func lookUp(ctx context.Context, conn *etcdclient.Conn, ids []int64) ([]mvcc.Lease, error) {
	leases := make([]mvcc.Lease, len(ids))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(lookupsAtOnce)
	for i, id := range ids {
		g.Go(func() error {
			resp, err := pb.NewLeaseClient(conn).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id})
			leases[i] = mvcc.Lease{ID: id, TTL: resp.GetGrantedTTL()}
			return err
		})
	}
	err := g.Wait()
	return slices.DeleteFunc(leases, func(l mvcc.Lease) bool { return l.TTL <= 0 }), err
}

func listLeases(ctx context.Context, conn *etcdclient.Conn) (ids []int64, err error) {
	resp, err := pb.NewLeaseClient(conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	for _, l := range resp.GetLeases() {
		ids = append(ids, l.ID)
	}
	return ids, err
}

// leasesRechecked is how many of the known leases each round looks up again, because an ID may have been granted with another TTL.
const leasesRechecked = 1000

// followLeases adds the leases that have had no key yet, and drops those that have ended. That serves only a cutover without the source,
// which would otherwise lose the former and revive the latter. Any other cutover looks all leases up again.
func (s *Standby) followLeases(ctx context.Context, conn *etcdclient.Conn) error {
	ids, err := listLeases(ctx, conn)
	if err != nil {
		return err
	}
	rand.Shuffle(len(ids), func(i, j int) { ids[i], ids[j] = ids[j], ids[i] })
	ix := s.store.Index()
	var known []mvcc.Lease
	var asked []int64
	for i, id := range ids {
		if l := ix.Lease(id); l != nil && i >= leasesRechecked {
			known = append(known, mvcc.Lease{ID: id, TTL: l.TTL})
		} else {
			asked = append(asked, id)
		}
	}
	found, err := lookUp(ctx, conn, asked)
	if err != nil {
		return err
	}
	return s.commit(ctx, &mvcc.Mirror{Leases: append(known, found...), AllLeases: true})
}
