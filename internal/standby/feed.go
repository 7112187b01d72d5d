package standby

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// So many responses of the watch may wait in memory, with so many bytes. A larger response waits alone. A full queue holds the watch up.
const receivedAhead, receivedBytes = 1024, 8 << 20

// feed is a watch of all keys of the source. It delivers each response that has events in order, and then why the watch ended.
// A response has only whole revisions.
//
// A feed may begin with a spool, whose responses come first. While that is open, a watch that breaks is replaced, because the source
// may have compacted the spool's revisions. The feed then delivers the response that begins the new watch, and the last
// revision again.
type feed struct {
	spool    spool
	received chan *pb.WatchResponse
	room     *semaphore.Weighted // the bytes that are free in received
	capacity int64
	err      error // set before received is closed
	stop     func()
	from     int64 // the revision at which the next watch begins
	replaced bool  // the first watch has ended
}

func newFeed(file *scratch, responses int, bytes int64) *feed {
	return &feed{spool: spool{to: file}, received: make(chan *pb.WatchResponse, responses), room: semaphore.NewWeighted(bytes), capacity: bytes}
}

// openFeed starts a watch that includes the revision "from". The file for the spool may be nil. The caller must close the feed.
func (s *Standby) openFeed(ctx context.Context, l *link, from int64, file *scratch) *feed {
	size := s.opts.Source.Machine.Size
	f := newFeed(file, size(receivedAhead), int64(size(machine.ScaledToMemory(receivedBytes))))
	f.from = from
	ctx, f.stop = context.WithCancel(ctx)
	go func() {
		defer close(f.received)
		f.err = contain.Call(ctx, func() error { return s.fill(ctx, f, l) })
	}()
	return f
}

func (f *feed) close() {
	f.stop()
	for range f.received {
	}
	f.spool.close()
}

func (s *Standby) fill(ctx context.Context, f *feed, l *link) error {
	pauses := wait.Backoff{First: tick, Max: pollEvery}
	err := s.watch(ctx, f, l)
	for failed := 1; !errors.Is(err, errBehind) && f.spooling() && wait.Sleep(ctx, pauses.Pause(failed)); failed++ {
		if l, _ := s.source.connected(l.about.cluster); l != nil {
			err = s.watch(ctx, f, l)
		}
	}
	return err
}

func (f *feed) spooling() bool {
	open, _ := f.spool.state()
	return open
}

func (f *feed) deliver(ctx context.Context, r *pb.WatchResponse) error {
	if added, err := f.spool.add(r); added || err != nil {
		return err
	}
	if err := f.room.Acquire(ctx, f.weight(r)); err != nil {
		return err
	}
	select {
	case f.received <- r:
		return nil
	case <-ctx.Done():
		f.room.Release(f.weight(r))
		return ctx.Err()
	}
}

func (f *feed) weight(r *pb.WatchResponse) int64 { return min(bytesOf(r), f.capacity) }

// bytesOf estimates the memory of a response.
func bytesOf(r *pb.WatchResponse) (bytes int64) {
	for _, e := range r.Events {
		bytes += int64(changeBytes + len(e.Kv.GetKey()) + len(e.Kv.GetValue()))
	}
	return bytes
}

// next waits for the next response.
func (f *feed) next(ctx context.Context) (*pb.WatchResponse, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if r, err := f.spool.next(); r != nil || err != nil {
		return r, err
	}
	select {
	case r, ok := <-f.received:
		if !ok {
			return nil, f.err
		}
		f.room.Release(f.weight(r))
		return r, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// idle reports whether no response is waiting. It is also true at the end of the spool, which must be committed before it closes.
func (f *feed) idle() bool {
	if open, waiting := f.spool.state(); open {
		return !waiting
	}
	return len(f.received) == 0
}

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

// scratch is a file that vanishes when it is closed. It stops growing before the store runs short of disk space.
type scratch struct {
	file *os.File
	dir  string
	size int64
}

var errNoScratch = errors.New("no space for a temporary file")

func newScratch(dir string) (*scratch, error) {
	if err := disk.MkdirAllSynced(dir); err != nil {
		return nil, err
	}
	file, err := os.CreateTemp(dir, "snapshot-") // a start removes files with this prefix
	if err != nil {
		return nil, err
	}
	if err := os.Remove(file.Name()); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &scratch{file: file, dir: dir}, nil
}

func (s *scratch) Write(p []byte) (int, error) {
	left := disk.SpaceOf(s.dir)
	if left.Free -= int64(len(p)); left.Crowds(s.size + int64(len(p))) {
		return 0, fmt.Errorf("the disk of %s has %w of more than %s", s.dir, errNoScratch, humanize.Bytes(uint64(s.size)))
	}
	n, err := s.file.Write(p)
	s.size += int64(n)
	return n, err
}

// spool keeps the responses of a watch in a file, so that the watch never waits for its reader. It takes no more responses once
// the reader has caught up. It closes when the reader goes on, or when the file fails. The zero spool is closed. A spool is safe for
// concurrent use.
type spool struct {
	mu   sync.Mutex
	to   *scratch // nil if the spool is closed
	read int64    // the offset of the next response
	full bool     // the reader has caught up
}

// lengthBytes is the size of the length before each response.
const lengthBytes = 4

// add returns false if the spool takes no more responses.
func (s *spool) add(r *pb.WatchResponse) (added bool, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.to == nil || s.full {
		return false, nil
	}
	frame, err := proto.MarshalOptions{}.MarshalAppend(make([]byte, lengthBytes), r)
	if err == nil {
		binary.BigEndian.PutUint32(frame, uint32(len(frame)-lengthBytes))
		_, err = s.to.Write(frame)
	}
	if err != nil {
		s.closeLocked()
		return false, fmt.Errorf("keep the changes that arrive during the copy: %w", err)
	}
	return true, nil
}

// next returns the next response. If there is none, it closes the spool, and returns nil.
func (s *spool) next() (*pb.WatchResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.to == nil || s.read == s.to.size {
		s.closeLocked()
		return nil, nil
	}
	length := make([]byte, lengthBytes)
	if _, err := s.to.file.ReadAt(length, s.read); err != nil {
		return nil, err
	}
	data := make([]byte, binary.BigEndian.Uint32(length))
	if _, err := s.to.file.ReadAt(data, s.read+lengthBytes); err != nil {
		return nil, err
	}
	s.read += lengthBytes + int64(len(data))
	s.full = s.full || s.read == s.to.size
	r := new(pb.WatchResponse)
	return r, proto.Unmarshal(data, r)
}

// state reports whether the spool is open, and whether next would return a response.
func (s *spool) state() (open, waiting bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.to != nil, s.to != nil && s.read < s.to.size
}

// rewind lets next begin again. It returns false if the spool is closed.
func (s *spool) rewind() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.read = 0
	return s.to != nil
}

func (s *spool) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closeLocked()
}

func (s *spool) closeLocked() {
	if s.to != nil {
		s.to.file.Close()
		s.to = nil
	}
}
