package standby

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// receivedAhead is how many responses of the watch may wait in memory. A full queue holds the watch up.
const receivedAhead = 1024

// feed is a watch of all keys of the source. It delivers each response that has events in order, and then why the watch ended.
//
// A feed may begin with a spool, whose responses come first. While that is open, a watch that breaks is replaced, because the source
// may have compacted the spool's revisions. The feed then delivers the response that begins the new watch, and the last
// revision again.
type feed struct {
	spool    spool
	received chan *pb.WatchResponse
	err      error // set before received is closed
	stop     func()
	from     int64 // the revision at which the next watch begins
	replaced bool  // the first watch has ended
}

// openFeed starts a watch that includes the revision "from". The file for the spool may be nil. The caller must close the feed.
func (s *Standby) openFeed(ctx context.Context, l *link, from int64, file *scratch) *feed {
	f := &feed{spool: spool{to: file}, received: make(chan *pb.WatchResponse, s.opts.Source.Machine.Size(receivedAhead)), from: from}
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
	err := f.watch(ctx, l)
	f.replaced = true
	for failed := 1; !errors.Is(err, errBehind) && f.spooling() && wait.Sleep(ctx, pauses.Pause(failed)); failed++ {
		if l, _ := s.source.connected(l.about.cluster); l != nil {
			s.proved.Store(nil) // the source may have gone back since the last watch
			err = f.watch(ctx, l)
		}
	}
	return err
}

func (f *feed) spooling() bool {
	open, _ := f.spool.state()
	return open
}

// watch delivers responses until the watch fails, or the server changes to another endpoint.
func (f *feed) watch(ctx context.Context, l *link) error {
	ctx, stop := until(ctx, l.inUse)
	defer stop()
	ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: f.from}
	stream, err := open(ctx, l.conn, pb.Watch_Watch_FullMethodName, &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	for err == nil {
		r := new(pb.WatchResponse)
		switch err = stream.RecvMsg(r); {
		case err != nil:
		case r.CompactRevision > 0:
			return errBehind
		case r.Canceled:
			return fmt.Errorf("the source has cancelled the watch: %s", r.CancelReason)
		case r.GetHeader().GetClusterId() != l.about.cluster:
			return otherCluster(r.GetHeader().GetClusterId(), l.about.cluster)
		case len(r.Events) > 0:
			f.from = r.Events[len(r.Events)-1].Kv.GetModRevision()
			err = f.deliver(ctx, r)
		case r.Created && f.replaced:
			err = f.deliver(ctx, r)
		}
	}
	return err
}

func (f *feed) deliver(ctx context.Context, r *pb.WatchResponse) error {
	if added, err := f.spool.add(r); added || err != nil {
		return err
	}
	select {
	case f.received <- r:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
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
