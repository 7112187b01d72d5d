package sim

import (
	"context"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	promiseNumbers = "under one cluster ID the revision and the term never fall, once the store knows that it has gone back"
	pathRemembered = "check: a client that remembers the numbers meets the same cluster ID again"
)

// numbers are the highest revision and Raft term that responses have had.
type numbers struct {
	revision int64
	term     uint64
}

// memory is a client like Patroni: it remembers the numbers of each cluster ID. A store cannot know of every way back, so the memory
// begins anew with each disaster, and the disaster says when it must hold.
type memory struct {
	mu   sync.Mutex
	seen map[uint64]numbers
}

func (m *memory) forget() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.seen = nil
}

func (m *memory) of(cluster uint64) (_ numbers, known bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	n, known := m.seen[cluster]
	return n, known
}

// intercept is a grpc.UnaryClientInterceptor.
func (m *memory) intercept(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	err := invoke(ctx, method, request, response, conn, opts...)
	if put, ok := response.(*pb.PutResponse); ok && err == nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		if m.seen == nil {
			m.seen = map[uint64]numbers{}
		}
		h, old := put.Header, m.seen[put.Header.ClusterId]
		m.seen[h.ClusterId] = numbers{max(old.revision, h.Revision), max(old.term, h.RaftTerm)}
	}
	return err
}

// checkNumbers demands that a server shows no lower numbers than any write of this disaster has shown.
func (w *world) checkNumbers(n *node) {
	before, known := w.memory.of(w.contents(n).Header.ClusterId)
	if !known {
		return
	}
	w.reach(pathRemembered)
	if h := w.contents(n).Header; h.Revision < before.revision || h.RaftTerm < before.term {
		w.fail(promiseNumbers, "%s shows revision %d and term %d, but a client remembers %+v", n, h.Revision, h.RaftTerm, before)
	}
}

// checkWentBack is called when the store has learned that it lacks a mark. Its next write must follow a raise.
func (w *world) checkWentBack(lost mark, nodes ...*node) {
	if next := w.mark(nodes...); next.revision <= lost.revision {
		w.fail(promiseNumbers, "%s has revision %d, but clients have seen %d", next.key, next.revision, lost.revision)
	}
	for _, n := range nodes {
		w.checkRaised(n, lost)
	}
}
