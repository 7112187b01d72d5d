package standby

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/syncdir"
)

// receivedAhead is how many responses of the watch may wait in memory. A full queue holds the watch up.
const receivedAhead = 1024

// feed is a watch of all keys of the source. It delivers each response that has events once and in order, and then why the watch ended.
type feed struct {
	received chan *pb.WatchResponse
	err      error // set before received is closed
	stop     func()

	// The spool has the responses that arrived during a copy. They come before those in received.
	spool   *os.File
	reader  *bufio.Reader
	spooled int
}

// openFeed starts a watch that includes the revision "from". The caller must close the feed.
func (s *Standby) openFeed(ctx context.Context, l *link, from int64) *feed {
	f := &feed{received: make(chan *pb.WatchResponse, s.opts.Source.Machine.Size(receivedAhead))}
	ctx, f.stop = until(ctx, l.inUse)
	go func() {
		defer close(f.received)
		f.err = contain.Call(ctx, func() error { return f.receive(ctx, l, from) })
	}()
	return f
}

func (f *feed) close() {
	f.stop()
	for range f.received {
	}
	f.dropSpool()
}

func (f *feed) dropSpool() {
	if f.spool != nil {
		f.spool.Close()
		f.spool, f.reader = nil, nil
	}
}

func (f *feed) receive(ctx context.Context, l *link, from int64) error {
	ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: from}
	stream, err := open(ctx, l, pb.Watch_Watch_FullMethodName, &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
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
			select {
			case f.received <- r:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
	return err
}

// spoolDuring runs work, and meanwhile writes the responses to a file in dir. So the watch keeps up, and the source may compact.
// The work goes on if the watch ends.
func (f *feed) spoolDuring(ctx context.Context, dir string, work func(context.Context) error) (err error) {
	if f.spool, err = namelessFile(dir); err != nil {
		return err
	}
	working, done := context.WithCancel(ctx)
	spooling := make(chan error, 1)
	go func() {
		err := f.fillSpool(working)
		if err != nil {
			done()
		}
		spooling <- err
	}()
	err = contain.Call(ctx, func() error { return work(working) })
	done()
	if failed := <-spooling; failed != nil {
		return fmt.Errorf("keep the changes that arrive during the copy: %w", failed)
	}
	return err
}

// fillSpool writes responses until ctx or the watch ends.
func (f *feed) fillSpool(ctx context.Context) error {
	out := bufio.NewWriter(f.spool)
	for {
		var r *pb.WatchResponse
		select {
		case r = <-f.received:
		case <-ctx.Done():
		}
		if r == nil {
			break
		}
		if _, err := protodelim.MarshalTo(out, r); err != nil {
			return err
		}
		f.spooled++
	}
	err := out.Flush()
	_, sought := f.spool.Seek(0, io.SeekStart)
	f.reader = bufio.NewReader(f.spool)
	return errors.Join(err, sought)
}

// next waits for the next response.
func (f *feed) next(ctx context.Context) (*pb.WatchResponse, error) {
	if f.spooled > 0 {
		f.spooled--
		r := new(pb.WatchResponse)
		return r, protodelim.UnmarshalOptions{MaxSize: -1}.UnmarshalFrom(f.reader, r)
	}
	f.dropSpool()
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

// idle reports whether no response is waiting.
func (f *feed) idle() bool { return f.spooled == 0 && len(f.received) == 0 }

// namelessFile returns a file in dir that vanishes when it is closed.
func namelessFile(dir string) (*os.File, error) {
	if err := syncdir.MkdirAll(dir); err != nil {
		return nil, err
	}
	file, err := os.CreateTemp(dir, "snapshot-") // a start removes files with this prefix
	if err != nil {
		return nil, err
	}
	if err := os.Remove(file.Name()); err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}
