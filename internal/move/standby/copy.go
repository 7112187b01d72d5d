package standby

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// copyAndFollow copies a snapshot, and applies the later changes until that fails. The watch begins before the download, so the copy may
// take longer than the source keeps its history. caughtUp says whether the copy has got the changes that were made meanwhile.
func (s *Standby) copyAndFollow(ctx context.Context, l *link) (caughtUp bool, _ error) {
	h, err := revisionOf(ctx, l.conn)
	if err != nil {
		return false, err
	}
	file, err := newScratch(s.opts.Dir())
	if err != nil {
		return false, err
	}
	f := s.openFeed(ctx, l, h.Revision, file)
	defer f.close()
	if err := s.copySnapshot(ctx, l); err != nil {
		return false, err
	}
	// A member that lags may send a snapshot from before the watch began. The changes in between would be in neither of them.
	if s.store.Index().Rev < h.Revision {
		return false, errOlderSnapshot
	}
	goal := s.source.last().revision
	err = s.applySpool(ctx, f)
	caughtUp = s.store.Index().Rev >= goal
	if !caughtUp && errors.Is(err, errBehind) {
		err = errTooSlow
	}
	return caughtUp, err
}

var errTooSlow = errors.New("the source has compacted changes before they reached the standby, so the copy begins again. " +
	"Use a faster network, or let the source keep more history")

// applySpool applies a feed until that fails. While the spool is open, it waits for a source that fails, because only a new snapshot
// could replace the spool.
func (s *Standby) applySpool(ctx context.Context, f *feed) error {
	for {
		l, err := s.source.connected(s.record().Source)
		if l != nil {
			err = s.apply(ctx, l, f, s.store.Index())
			sourceFailed := status.Code(err) == codes.Unavailable || l.inUse.Err() != nil
			if !sourceFailed {
				return err
			}
		}
		// Responses that were read may not have been committed, so the next attempt reads the spool from its start.
		spoolOpen := f.spool.rewind()
		if !spoolOpen || !wait.Sleep(ctx, tick) || s.record().Diverged != "" {
			return err
		}
	}
}

var errOlderSnapshot = errors.New("the source's member has sent an old snapshot")

// copySnapshot brings the copy to the revision of a new snapshot.
//
// A snapshot has a base, the keys at its compact revision, and every change since. Only the base needs the phase Copying. The first
// copy, a later one, and one that resumes after a crash all take the same steps.
func (s *Standby) copySnapshot(ctx context.Context, l *link) error {
	began := time.Now()
	s.opts.Logger.Info("the standby downloads a snapshot of its source", "endpoint", l.url, "copied_revision", wholeRevision(s.store.Index()))
	s.copying.Store(new(progress))
	defer s.copying.Store(nil)
	f, err := s.download(ctx, l)
	if err != nil {
		return fmt.Errorf("download a snapshot: %w", err)
	}
	defer f.Close()
	ix, err := s.store.Linearizable(ctx)
	if err != nil {
		return err
	}
	m, record := f.Meta(), ix.Standby()
	mayCopy := record.Diverged == "" && (record.Phase == mvcc.Copying || record.Phase == mvcc.Following)
	switch {
	case !mayCopy:
		// Another server has stopped the copy, or begun a cutover, during the download.
		return mvcc.ErrOutdated
	case m.Compact > ix.Rev:
		// The snapshot's history begins after the copy ends, so the keys in between must come from its base.
		err = s.copyBase(ctx, f, ix)
	case record.Phase == mvcc.Copying && ix.Rev > 1:
		// An interrupted copy has left a part of a newer base. This snapshot's history cannot make that whole.
		err = errOlderSnapshot
	case record.Phase == mvcc.Copying:
		// The source has never compacted, so its history begins with the empty store, and there is no base.
		err = s.commit(ctx, &mvcc.Mirror{Expect: record, After: ix.Rev, Leases: leasesOf(m), Next: following(record)})
	}
	if err == nil {
		err = s.copyHistory(ctx, f)
	}
	if err == nil {
		s.opts.Logger.Info("the standby has copied a snapshot", "revision", m.Revision, "keys", s.store.Index().Keys(), "took", time.Since(began))
	}
	return err
}

// following returns a record in the phase Following.
func following(record mvcc.Standby) *mvcc.Standby {
	record.Phase, record.Whole, record.PauseMs = mvcc.Following, 0, 0
	return &record
}

func leasesOf(m *etcdfile.Meta) (leases []mvcc.Lease) {
	for _, l := range m.Leases {
		leases = append(leases, mvcc.Lease{ID: l.ID, TTL: max(l.TTL, 1)})
	}
	return leases
}

// changesOf yields the rows of a snapshot whose revisions are in (after, upTo]. The marker of a raised revision has no key.
func changesOf(f *etcdfile.File, after, upTo int64) iter.Seq2[mvcc.Event, error] {
	return func(yield func(mvcc.Event, error) bool) {
		for row, err := range f.Rows() {
			if err == nil && row.Main <= after {
				continue
			}
			if err == nil && row.Main > upTo {
				return
			}
			kv := new(mvccpb.KeyValue)
			if err == nil {
				err = proto.Unmarshal(row.KeyValue, kv)
			}
			if row.Tombstone {
				kv = &mvccpb.KeyValue{Key: kv.Key}
			}
			kv.ModRevision = row.Main
			if !yield(changeOf(kv, int32(row.Sub)), err) || err != nil {
				return
			}
		}
	}
}

// copyBase writes the keys that have changed since the copy's revision. That takes many requests, and the source may be lost between any
// two. So only the last request deletes the keys that the source no longer has, compacts, and makes the new copy whole. Until then the old
// copy can be read at its revision, and an operator can still take over with it.
func (s *Standby) copyBase(ctx context.Context, f *etcdfile.File, ix *mvcc.Index) error {
	compact := f.Meta().Compact
	gone, err := compareBase(ctx, f, ix)
	if err != nil {
		return err
	}
	if whole := wholeRevision(ix); whole > 0 {
		s.opts.Logger.Warn("the source has compacted changes that the copy lacks, so the standby replaces its copy",
			"copied_revision", whole, "compact_revision", compact, "keys_deleted", len(gone))
	}
	record := ix.Standby()
	// The phase Copying is recorded before the first key. So after a crash nobody takes the mix of two states for a whole copy.
	copying := record
	copying.Phase, copying.Whole = mvcc.Copying, wholeRevision(ix)
	if err := s.commit(ctx, &mvcc.Mirror{Expect: record, After: ix.Rev, Leases: leasesOf(f.Meta()), Next: &copying}); err != nil {
		return err
	}
	w := s.newWriter(ix, nil)
	w.next.Expect = copying
	// A watch may begin at the compact revision. So the keys are deleted just before it, unless the copy had them until then.
	deleteAt := max(compact-1, ix.Rev+1)
	var last, after []mvcc.Event // the changes at deleteAt, and those that follow
	for c, err := range changesOf(f, ix.Rev, compact) {
		switch {
		case err != nil:
		case c.Main == deleteAt:
			last = append(last, c)
			delete(gone, c.Key)
		case c.Main > deleteAt:
			after = append(after, c)
			delete(gone, c.Key)
		default:
			err = w.add(ctx, c)
		}
		if err != nil {
			return err
		}
	}
	if err := w.flush(ctx); err != nil {
		return err
	}
	// The keys that are left in gone were deleted in the history that the source has compacted.
	sub := int32(0)
	if len(last) > 0 {
		sub = last[len(last)-1].Sub + 1
	}
	for key := range ix.Scan(mvcc.Everything, ix.Rev) {
		if gone[key] {
			last = append(last, mvcc.Event{Key: key, Version: mvcc.Version{Main: deleteAt, Sub: sub}})
			sub++
		}
	}
	m := w.next
	m.Changes, m.Compact, m.Next = append(last, after...), compact, following(copying)
	return s.commit(ctx, m)
}

// compareBase returns the keys of the copy that the base lacks. It fails if the base cannot have come from the copy, as after a restore of
// the source. The copy may then have the only trace of acknowledged writes, and must not be replaced.
func compareBase(ctx context.Context, f *etcdfile.File, ix *mvcc.Index) (gone map[string]bool, _ error) {
	if ix.Rev == 1 {
		return nil, nil
	}
	gone = make(map[string]bool, ix.Keys())
	for key := range ix.Scan(mvcc.Everything, ix.Rev) {
		gone[key] = true
	}
	whole := wholeRevision(ix)
	for c, err := range changesOf(f, 0, f.Meta().Compact) {
		if err != nil || ctx.Err() != nil {
			return nil, errors.Join(err, ctx.Err())
		}
		v := ix.Get(c.Key, ix.Rev)
		isMarker, newer := c.Key == "", c.Main > ix.Rev
		// A version that is no newer than the copy must be the copy's own.
		rewritten := !newer && !sameVersion(v, &c)
		// A later version of a key that was created before the last whole copy must descend from the copy's version.
		descends := v != nil && v.Create == c.Create && v.Count < c.Count
		unrelated := newer && c.Create <= whole && !descends
		switch {
		case isMarker && newer && whole > 0:
			return nil, diverged("the source has raised its revision to %d, as a restore does, and the copy has revision %d", c.Main, whole)
		case isMarker, c.Tombstone():
		case rewritten, unrelated:
			return nil, diverged("the source has diverged from the copy: the key %.200q differs", c.Key)
		default:
			delete(gone, c.Key)
		}
	}
	return gone, nil
}

// copyHistory writes the changes of a snapshot that follow the copy. The evaluator refuses a gap in the revisions, and a version that does
// not follow the one before. Both mean that the source has another history than the copy.
func (s *Standby) copyHistory(ctx context.Context, f *etcdfile.File) (err error) {
	ix := s.store.Index()
	w := s.newWriter(ix, nil)
	w.next.Leases = leasesOf(f.Meta())
	var c mvcc.Event
	for c, err = range changesOf(f, ix.Rev, f.Meta().Revision) {
		if err == nil {
			err = w.add(ctx, c)
		}
		if err != nil {
			break
		}
	}
	if err == nil {
		err = w.flush(ctx)
	}
	if errors.Is(err, mvcc.ErrUnfit) {
		return divergence(err.Error())
	}
	return err
}
