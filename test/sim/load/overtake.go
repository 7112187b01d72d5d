package load

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// Overtake starts a list, a write that returns old values, and watches from the oldest revision. The caller should hold their reads up.
// Overtake then calls begun, deletes the objects, and compacts. It returns an error if a request has failed for no reason of its own.
func (e *Era) Overtake(ctx context.Context, conn int, begun func()) error {
	c := e.newClient(conn)
	var slow sync.WaitGroup
	watching, stop := context.WithTimeout(ctx, 16*time.Second)
	defer stop()
	for _, keys := range [][2]string{{"/", "0"}, {string(c.pod())}} {
		w, own := &watcher{request: &pb.WatchCreateRequest{Key: []byte(keys[0]), RangeEnd: []byte(keys[1]), PrevKv: c.oneIn(3)}}, c.fork()
		e.locked(func() { w.request.StartRevision = e.mayCompact + 1 })
		slow.Go(func() { own.watch(watching, w) })
	}
	list := &pb.RangeRequest{Key: []byte(pods), RangeEnd: []byte(podsEnd)}
	var failures [2]error
	for i, request := range []proto.Message{list, &pb.TxnRequest{Success: ops(list, c.put(c.pod()))}} {
		slow.Go(func() {
			if o := e.send(ctx, conn, request); leavesOutcomeOpen[status.Code(o.err)] {
				failures[i] = fmt.Errorf("%v fails: %w", o, o.err)
			}
		})
	}
	time.Sleep(200 * time.Millisecond)
	begun()
	c.send(ctx, conn, &pb.DeleteRangeRequest{Key: list.Key, RangeEnd: list.RangeEnd})
	c.send(ctx, conn, c.put(c.pod()))
	time.Sleep(100 * time.Millisecond) // the model learns of these writes
	_ = c.compactUpTo(ctx, 0)          // a fault may fail it
	slow.Wait()
	return errors.Join(failures[:]...)
}
