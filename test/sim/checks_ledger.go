package sim

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const promiseOnce = "no revision is used twice, however the store has begun"

// firstMoment is when a run begins. The clock then gives a floor, and the drift of lineage.FirstRevision does not wrap before the run ends.
var firstMoment = time.Date(2027, 1, 1, 4, 0, 0, 0, time.UTC)

// knownSetbacks names the disasters in which a store begins anew, or can tell by itself that it has gone back. The ledger holds through
// them, and through all eras and the disasters of a host.
var knownSetbacks = []string{
	"all disks are lost", "restore an earlier moment", "restore a snapshot", "a copy uses the same backup", clocksAhead,
	"all servers start without their data", "the first member starts alone without its data",
	"a backup is migrated", "migrate from a snapshot", "migrate a running store", "a server in memory restarts", "an earlier member returns to founders",
	"the only disk is damaged", "the majority is lost", "two volumes are swapped", "the lone member is lost",
	"a failover loses writes", "a failover loses writes that one server knows", "the only server that knows of a loss stops",
	"any server compacts while the backup is unreachable", "the database fills up", "compacted writes exceed the quota",
}

// ledger has the key of each acknowledged put of a run, by its revision. Unlike memory, it outlasts disasters and cluster IDs.
type ledger struct {
	suspended atomic.Bool

	mu   sync.Mutex
	keys map[int64]string
}

// enterInLedger is a grpc.UnaryClientInterceptor.
func (w *world) enterInLedger(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	err := invoke(ctx, method, request, response, conn, opts...)
	if put, ok := response.(*pb.PutResponse); ok && err == nil {
		revision, key := put.Header.Revision, string(request.(*pb.PutRequest).Key)
		if earlier, used := w.ledger.enter(revision, key); used && !w.ledger.suspended.Load() {
			w.fail(promiseOnce, "the put of %s has revision %d, which the put of %s has had", key, revision, earlier)
		}
	}
	return err
}

func (l *ledger) enter(revision int64, key string) (earlier string, used bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.keys == nil {
		l.keys = map[int64]string{}
	}
	earlier, used = l.keys[revision]
	l.keys[revision] = key
	return earlier, used
}

// resumeLedger is called after a disaster. A store that has gone back unseen will use the revisions that it has lost.
func (w *world) resumeLedger() {
	if !w.ledger.suspended.Load() {
		return
	}
	now := w.contents(w.members()[0]).Header.Revision
	w.ledger.mu.Lock()
	defer w.ledger.mu.Unlock()
	maps.DeleteFunc(w.ledger.keys, func(revision int64, _ string) bool { return revision > now })
	w.ledger.suspended.Store(false)
}
