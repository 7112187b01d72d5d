package standby

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// form says how a watch asks for its responses. DESIGN.md explains why etcd is not always asked for fragments.
type form struct {
	fragments bool
	// maxBytes is the size above which gRPC ends the watch, without reading the response.
	maxBytes int
}

var (
	inFragments = form{fragments: true, maxBytes: math.MaxInt32}
	ofAnySize   = form{maxBytes: math.MaxInt32}
)

const (
	// wholeBytes is the largest response that etcd usually sends in one piece.
	wholeBytes = 16 << 20
	// etcdBatch is the most revisions that etcd puts into one response.
	etcdBatch = 1000
	// Fragments are too slow for manyKeys deletions, or for as many new keys whose events are smaller than smallEvent bytes.
	manyKeys, smallEvent = 10_000, 512
)

// errUsualAgain ends a watch that no longer needs its unusual form.
var errUsualAgain = errors.New("the watch has passed its large responses")

// watch delivers responses until the watch fails, or the server changes to another endpoint.
func (s *Standby) watch(ctx context.Context, f *feed, l *link) error {
	ctx, stop := until(ctx, l.inUse)
	defer stop()
	w := &watcher{feed: f, link: l, usual: inFragments}
	if l.about.Product == productEtcd {
		w.usual = form{maxBytes: s.opts.Source.Machine.Size(wholeBytes)}
	}
	for w.form = w.usual; ; {
		if f.replaced {
			s.proved.Store(nil) // the source may have gone back since the last watch
		}
		err := w.run(ctx)
		f.replaced = true
		switch {
		case errors.Is(err, errUsualAgain):
			w.form, err = w.usual, nil
		case status.Code(err) == codes.ResourceExhausted && w.form.maxBytes < math.MaxInt32:
			w.form, err = formOfLarge(ctx, l, f.from, err)
		}
		if err != nil {
			return err
		}
	}
}

// formOfLarge chooses the form for a large response that begins at a revision. tooLarge is gRPC's error for that response.
func formOfLarge(ctx context.Context, l *link, from int64, tooLarge error) (form, error) {
	// The response includes the changes of its first revision, unless a compaction has just dropped the state before them.
	before, err := countKeys(ctx, l.conn, max(from-1, 1))
	if errors.Is(err, errBehind) {
		before, err = countKeys(ctx, l.conn, from)
	}
	if err != nil {
		return form{}, err
	}
	after, err := countKeys(ctx, l.conn, min(from+etcdBatch, before.GetHeader().GetRevision()))
	bytes, _, _ := sizesIn(tooLarge.Error())
	added := after.GetCount() - before.Count
	manyDeleted := -added >= manyKeys
	manySmall := added >= manyKeys && bytes/added < smallEvent
	if manyDeleted || manySmall {
		return ofAnySize, err
	}
	return inFragments, err
}

// watcher fills a feed from one endpoint.
type watcher struct {
	feed        *feed
	link        *link
	form, usual form
}

// run makes one watch.
func (w *watcher) run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader))
	defer cancel()
	began, notifications := time.Now(), int64(0)
	w.link.progressEvery.Store(0) // the source may have restarted with another interval
	stream, err := w.open(ctx)
	var unfinished []*mvccpb.Event // the last revision of a fragment, which may go on in the next one
	for err == nil {
		r := new(pb.WatchResponse)
		switch err = stream.RecvMsg(r); {
		case err != nil:
		case r.WatchId == idleWatch:
			if !r.Created && !r.Canceled && len(r.Events) == 0 {
				notifications++
				w.link.progressEvery.Store(int64(time.Since(began)) / notifications)
			}
		case r.CompactRevision > 0:
			return errBehind
		case r.Canceled:
			return fmt.Errorf("the source has cancelled the watch: %s", r.CancelReason)
		case r.GetHeader().GetClusterId() != w.link.about.cluster:
			return otherCluster(r.GetHeader().GetClusterId(), w.link.about.cluster)
		case len(r.Events) > 0:
			if unfinished != nil {
				r.Events, unfinished = append(unfinished, r.Events...), nil
			}
			if r.Fragment {
				r.Events, unfinished = cutLastRevision(r.Events)
			}
			err = w.deliver(ctx, r)
		case r.Created && w.feed.replaced:
			err = w.feed.deliver(ctx, r)
		}
	}
	return err
}

// idleWatch is the ID of a second watch on the stream, which only shows how often the source reports progress.
const idleWatch = 1

func (w *watcher) open(ctx context.Context) (grpc.ClientStream, error) {
	stream, err := pb.NewWatchClient(w.link.conn).Watch(ctx, grpc.MaxCallRecvMsgSize(w.form.maxBytes))
	if err != nil {
		return nil, err
	}
	for _, create := range []*pb.WatchCreateRequest{
		{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: w.feed.from, Fragment: w.form.fragments},
		{Key: probeKey, WatchId: idleWatch, ProgressNotify: true},
	} {
		err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
		if err != nil && !errors.Is(err, io.EOF) { // after io.EOF, RecvMsg has the cause
			return nil, err
		}
	}
	return stream, stream.CloseSend()
}

func cutLastRevision(events []*mvccpb.Event) (before, last []*mvccpb.Event) {
	revision := events[len(events)-1].Kv.GetModRevision()
	i := slices.IndexFunc(events, func(e *mvccpb.Event) bool { return e.Kv.GetModRevision() == revision })
	if i == 0 {
		return nil, events
	}
	return events[:i], slices.Clone(events[i:]) // the feed's reader changes its slice
}

// deliver passes whole revisions to the feed.
func (w *watcher) deliver(ctx context.Context, r *pb.WatchResponse) error {
	if len(r.Events) == 0 {
		return nil
	}
	w.feed.from = r.Events[len(r.Events)-1].Kv.GetModRevision()
	// The next watch gets the last revision again, so that must be small.
	small := func(r *pb.WatchResponse) bool { return bytesOf(r) < int64(w.usual.maxBytes/2) }
	passed := w.form != w.usual && w.feed.from >= r.GetHeader().GetRevision() && small(r)
	if w.form == ofAnySize { // the next responses may have large values, and nothing would bound them
		_, last := cutLastRevision(r.Events)
		passed = small(&pb.WatchResponse{Events: last})
	}
	if err := w.feed.deliver(ctx, r); err != nil || !passed {
		return err
	}
	return errUsualAgain
}
