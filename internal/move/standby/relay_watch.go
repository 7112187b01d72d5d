package standby

import (
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// errWatchAgain has the code Unavailable. etcd's clients then open a new stream, and resume each watch after its last revision.
var errWatchAgain = status.Error(codes.Unavailable, "keelson: the watch has moved: watch again")

// After the cutover a stream waits up to lastProgress for the source's last response, and asks for it again at each askAgain.
const lastProgress, askAgain = time.Second, 50 * time.Millisecond

// allWatches is the watch ID of a response to a progress request.
const allWatches = -1

// passWatch passes on a watch stream, until the cutover or a change of the endpoint.
//
// A client knows only the revision of a watch's last event. If that is compacted, the client could not resume, and would list again.
// So the stream's last response is the progress of all its watches.
func (s *Standby) passWatch(client grpc.ServerStream, w upstream, relabel func(*pb.ResponseHeader)) error {
	s.passed.streams.Add(1)
	defer s.passed.streams.Add(-1)
	ctx, stop := until(outgoing(client.Context()), w.inUse)
	defer stop()
	source, err := pb.NewWatchClient(w.conn).Watch(ctx)
	if err != nil {
		return err
	}
	var sending wait.Mutex
	send := func(r *pb.WatchRequest) error {
		sending.Lock()
		defer sending.Unlock()
		return source.Send(r)
	}
	var watches atomic.Int64 // those that the client knows to be open
	clientFailed := make(chan error, 1)
	go func() {
		defer contain.Catch(ctx)
		for {
			r := new(pb.WatchRequest)
			if err := client.RecvMsg(r); err != nil {
				if !errors.Is(err, io.EOF) { // a client that has closed its side may still receive
					clientFailed <- err
					stop()
				}
				return
			}
			if s.owned.Err() != nil || send(r) != nil {
				return // the client sends the request again on its next stream
			}
		}
	}()
	defer context.AfterFunc(s.owned, func() {
		defer stop()
		if w.about.earlyProgress || watches.Load() <= 0 { // a stream without watches gets no progress
			return
		}
		time.AfterFunc(lastProgress, stop)
		progress := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
		for send(progress) == nil && wait.Sleep(ctx, askAgain) { // etcd drops the request while a watch catches up
		}
	})()
	for {
		r, err := source.Recv()
		switch {
		case len(clientFailed) > 0:
			return <-clientFailed
		case err != nil && client.Context().Err() == nil && (ctx.Err() != nil || errors.Is(err, io.EOF)):
			return errWatchAgain
		case err != nil:
			return err
		}
		switch {
		case r.Created && !r.Canceled:
			watches.Add(1)
		case r.Canceled && !r.Created && r.CompactRevision == 0: // a client cancels a compacted watch too, and gets a second response
			watches.Add(-1)
		}
		relabel(r.Header)
		if err := client.SendMsg(r); err != nil {
			return err
		}
		if s.owned.Err() != nil && r.WatchId == allWatches && !r.Created {
			return errWatchAgain
		}
	}
}
