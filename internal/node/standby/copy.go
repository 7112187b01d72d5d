package standby

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/client/etcdclient"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// copyBesideFeed copies a snapshot, and returns a feed that goes on from there. The watch begins before the download, so the copy may
// take longer than the source keeps its history. The caller must close the feed.
func (s *Standby) copyBesideFeed(ctx context.Context, l *link) (*feed, error) {
	h, err := revisionOf(ctx, l.conn)
	if err != nil {
		return nil, err
	}
	f := s.openFeed(ctx, l, h.Revision)
	err = f.spoolDuring(ctx, s.opts.Dir(), func(ctx context.Context) error { return s.copySnapshot(ctx, l) })
	if err == nil && s.store.Index().Rev < h.Revision {
		err = errOlderSnapshot
	}
	if err != nil {
		f.close()
		return nil, err
	}
	return f, nil
}

var errOlderSnapshot = errors.New("the source's member has sent an old snapshot")

// copySnapshot brings the copy to the revision of a new snapshot.
//
// A snapshot has a base, the keys at its compact revision, and every change since. Only the base needs the phase Copying. The first
// copy, a later one, and one that resumes after a crash all take the same steps.
func (s *Standby) copySnapshot(ctx context.Context, l *link) error {
	began := time.Now()
	s.opts.Logger.Info("the standby downloads a snapshot of its source", "endpoint", l.url, "copied_revision", wholeRevision(s.store.Index()))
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
	switch {
	case record.Diverged != "" || record.Phase != mvcc.Copying && record.Phase != mvcc.Following:
		return mvcc.ErrOutdated
	case m.Compact > ix.Rev:
		err = s.copyBase(ctx, f, ix)
	case record.Phase == mvcc.Copying && ix.Rev > 1:
		err = errOlderSnapshot
	case record.Phase == mvcc.Copying: // the source's history begins with the empty store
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

// download returns a checked snapshot in a file without a name. It uses a connection of its own, so that no client waits behind it.
func (s *Standby) download(ctx context.Context, l *link) (_ *etcdfile.File, err error) {
	conn, err := s.source.dialer.Open(l.url)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	if h, err := revisionOf(ctx, conn); err != nil {
		return nil, err
	} else if h.ClusterId != l.about.cluster {
		return nil, otherCluster(h.ClusterId, l.about.cluster)
	}
	file, err := namelessFile(s.opts.Dir())
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			file.Close()
		}
	}()
	if _, err := etcdclient.Download(ctx, conn, file, func(int64, int64) {}); err != nil {
		return nil, err
	}
	return etcdfile.FromFile(file, etcdfile.Options{NeedHash: true})
}

// changesOf yields the rows of a snapshot in the revisions after from, up to and including to. A marker has no key.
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

// copyBase writes the keys that have changed since the copy's revision. Its last request deletes the keys that the source no longer has,
// compacts, and so makes the new copy whole. Until then the old copy can be read at its revision (ST2).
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

// compareBase returns the keys of the copy that the base lacks. It fails if the base cannot have come from the copy.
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
		switch {
		case c.Key == "" && whole > 0 && c.Main > ix.Rev:
			return nil, diverged("the source has raised its revision to %d, as a restore does, and the copy has revision %d", c.Main, whole)
		case c.Key == "" || c.Tombstone():
		case c.Main <= ix.Rev && !sameVersion(v, &c), c.Main > ix.Rev && c.Create <= whole && (v == nil || v.Create != c.Create || v.Count >= c.Count):
			return nil, diverged("the source has another history than the copy: the key %.200q differs", c.Key)
		default:
			delete(gone, c.Key)
		}
	}
	return gone, nil
}

// copyHistory writes the changes of a snapshot that follow the copy.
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
