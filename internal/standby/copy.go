package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/etcdfile"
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

// progress says how many bytes of a snapshot have arrived. Both numbers are 0 before the first one.
type progress struct{ done, total int64 }

func (p progress) String() string {
	switch done, total := humanize.Bytes(uint64(p.done)), humanize.Bytes(uint64(p.total)); {
	case p.done == 0:
		return "is waiting for a snapshot"
	case p.done < p.total:
		return fmt.Sprintf("has downloaded %s of a snapshot of %s", done, total)
	default:
		return "is writing a snapshot of " + total
	}
}

// download returns a checked snapshot in a file without a name. It uses a connection of its own, so that no client waits behind it.
func (s *Standby) download(ctx context.Context, l *link) (_ *etcdfile.File, err error) {
	conn, err := s.source.dialer.Open(l.url)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	h, err := revisionOf(ctx, conn)
	if err != nil {
		return nil, err
	}
	if h.ClusterId != l.about.cluster {
		return nil, otherCluster(h.ClusterId, l.about.cluster)
	}
	from := sender{link: l, conn: conn, member: h.MemberId}
	room, err := s.roomOf(ctx, from)
	if err != nil {
		return nil, err
	}
	to, err := newScratch(s.opts.Dir())
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			to.file.Close()
		}
	}()
	if err := s.receive(ctx, from, to, room); err != nil {
		return nil, err
	}
	return etcdfile.FromFile(to.file, etcdfile.Options{NeedHash: true})
}

// sender is the member that sends a snapshot on conn. Only that member grows.
type sender struct {
	link   *link
	conn   *etcdclient.Conn
	member uint64
}

// status prefers the link's connection, where the call does not wait behind the snapshot. Behind a load balancer that may lead elsewhere.
func (s sender) status(ctx context.Context) (*pb.StatusResponse, error) {
	quickly, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	if st, err := pb.NewMaintenanceClient(s.link.conn).Status(quickly, &pb.StatusRequest{}); err == nil && st.GetHeader().GetMemberId() == s.member {
		return st, nil
	}
	return pb.NewMaintenanceClient(s.conn).Status(ctx, &pb.StatusRequest{})
}

const etcdDefaultQuota = 2 << 30

// room is the space of an etcd at the start of a download. While etcd sends a snapshot, it cannot reuse many of the pages that it frees.
// So writes make it grow in spite of compactions. free is 0 if the download needs no guard.
type room struct{ size, inUse, free int64 }

func (s *Standby) roomOf(ctx context.Context, from sender) (room, error) {
	if from.link.about.Product != productEtcd {
		return room{}, nil
	}
	st, err := from.status(ctx)
	if err != nil {
		return room{}, err
	}
	quota, err := s.source.quotaOf(ctx, from.link.url, productEtcd, st)
	if err != nil {
		s.opts.Logger.Warn("the source does not tell its quota, so the standby assumes etcd's default of 2 GiB", "error", err)
		quota = etcdDefaultQuota
	}
	return room{size: st.DbSize, inUse: st.DbSizeInUse, free: max(quota-st.DbSizeInUse, 0)}, nil // it may have no quota, or be full already
}

const (
	// The first download gets downloadTime, and a second for each assumedSpeed bytes.
	downloadTime, assumedSpeed = 30 * time.Second, 20 << 20
	// maxExtension is the factor by which the time of the next download may grow.
	maxExtension = 4
)

// receive writes a snapshot to a file, and keeps it from filling the source's quota.
//
// The standby ends a download that has cost half of the free quota. But it cannot if the network or this process stalls. So the call
// has a deadline, which the source keeps by itself. A download that was only slow gives the next one more time, as far as the growth allows.
func (s *Standby) receive(ctx context.Context, from sender, to io.Writer, r room) error {
	var arrived time.Time
	download := func(ctx context.Context) error {
		_, err := etcdclient.Download(ctx, from.conn, to, func(done, total int64) {
			arrived = time.Now()
			s.copying.Store(&progress{done, total})
		})
		return err
	}
	if r.free == 0 {
		return download(ctx)
	}
	allowed := cmp.Or(s.nextDownload, downloadTime+time.Duration(r.size/assumedSpeed)*time.Second)
	began := time.Now()
	bounded, cancel := context.WithTimeout(ctx, allowed)
	defer cancel()
	var grown int64
	var guard errgroup.Group
	guard.Go(contain.Task(ctx, func() (err error) {
		defer cancel()
		grown, err = guardQuota(bounded, from, r)
		return err
	}))
	err := download(bounded)
	cancel()
	switch tooMuch := guard.Wait(); {
	case err == nil:
		s.nextDownload = 0
		return nil
	case tooMuch != nil:
		return tooMuch
	case time.Since(began) < allowed:
		return err
	case arrived.Before(began.Add(allowed / 2)):
		return fmt.Errorf("the download has stalled, and was ended after %v. Check the network to the source", allowed)
	}
	spared := r.free / 4 // even if the next download stalls
	s.nextDownload = time.Duration(float64(allowed) * min(maxExtension, float64(r.free-spared)/float64(max(grown, 1)))).Round(time.Second)
	return fmt.Errorf("the download took longer than %v, which protects the source's quota. The next one may take %v", allowed, s.nextDownload)
}

var errSourceGrows = errors.New("the source has used up half of its free quota during the download, and etcd cannot reuse all space meanwhile. " +
	"Raise its --quota-backend-bytes, or use a faster network")

// guardQuota returns by how many bytes the source has grown when ctx ends. It returns errSourceGrows as soon as that is too much.
func guardQuota(ctx context.Context, from sender, r room) (grown int64, _ error) {
	for wait.Sleep(ctx, pollEvery) {
		if st, err := from.status(ctx); err == nil {
			grown = max(grown, st.DbSizeInUse-r.inUse)
		}
		if grown > r.free/2 {
			return grown, errSourceGrows
		}
	}
	return grown, nil
}

// A request to the log ends with the first whole revision that reaches requestBytes. A change counts changeBytes more than its data.
const (
	requestBytes = 1 << 20
	changeBytes  = 256
)

func sizeOf(changes []mvcc.Event) (bytes int) {
	for i := range changes {
		bytes += changeBytes + len(changes[i].Key) + len(changes[i].Value)
	}
	return bytes
}

// writer gathers changes into requests. A request fails if anything else has changed the copy, so two writers never mix.
type writer struct {
	standby *Standby
	// conn is where unknown leases are looked up. It is nil if the copy already has all that can be known.
	conn  *etcdclient.Conn
	next  *mvcc.Mirror
	bytes int
	limit int
}

func (s *Standby) newWriter(ix *mvcc.Index, conn *etcdclient.Conn) *writer {
	w := &writer{standby: s, conn: conn, next: &mvcc.Mirror{Expect: ix.Standby(), After: ix.Rev}, limit: requestBytes}
	if o := s.opts.Source; o != nil {
		w.limit = o.Machine.Size(requestBytes)
	}
	return w
}

// add takes the next change. It may commit the earlier revisions. It never splits a revision, because a crash between the two requests
// would leave half of a transaction in the copy.
func (w *writer) add(ctx context.Context, c mvcc.Event) error {
	if n := len(w.next.Changes); w.bytes >= w.limit && c.Main != w.next.Changes[n-1].Main {
		if err := w.flush(ctx); err != nil {
			return err
		}
	}
	w.next.Changes = append(w.next.Changes, c)
	w.bytes += sizeOf(w.next.Changes[len(w.next.Changes)-1:])
	return nil
}

// flush commits the changes so far, which must end with a whole revision.
func (w *writer) flush(ctx context.Context) (err error) {
	m := w.next
	if len(m.Changes) == 0 {
		return nil
	}
	if w.conn != nil {
		if m.Leases, err = lookUp(ctx, w.conn, unknownLeases(w.standby.store.Index(), m.Changes)); err != nil {
			return err
		}
	}
	w.next, w.bytes = &mvcc.Mirror{Expect: m.Expect, After: m.Changes[len(m.Changes)-1].Main}, 0
	return w.standby.commit(ctx, m)
}

func unknownLeases(ix *mvcc.Index, changes []mvcc.Event) (ids []int64) {
	for i := range changes {
		if id := changes[i].Lease; id != 0 && ix.Lease(id) == nil {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}
