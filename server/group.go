package server

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/lessor"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// group represents all servers of one store, as seen by this server. Node.openLog chooses one of two implementations:
//
//   - cluster: each member has files of its own, and Raft replicates the log. A single server is a cluster of one.
//   - equals: the servers share one log, and each of them may append. An in-memory server is such a group with one server.
//
// A Node coordinates with other servers only through this interface. Four features still need to know which implementation is in use,
// and call Node.hasFiles: the space check for backups, the snapshot options, /livez, and adding members.
type group interface {
	wiring
	lifecycle
	roles
	condition
}

// wiring has the methods that fill in the group-specific options of the lessor, the store, the API and the metrics.
type wiring interface {
	wireLessor(*lessor.Options)
	wireStore(*sqllog.Options)
	wireAPI(*etcdv3.Options)
	wireMetrics(*metrics.Sources)
}

// lifecycle lists the steps of a server's life, in order. node.go calls the first and the last method, and run.go calls the others.
type lifecycle interface {
	// start is called after the store has been loaded.
	start(ctx context.Context) error
	// identify returns this server's member record. It is called after the commit loop has started.
	identify(ctx context.Context) (*mvcc.Member, error)
	// launch starts the group's background tasks by calling spawn. It returns when clients may be served, or when ctx ends.
	launch(ctx context.Context, api etcdv3.Options, spawn func(task func(context.Context) error))
	// announce calls the callback once the other servers can see this server's client URLs. It may keep running until ctx ends.
	announce(ctx context.Context, ready func()) error
	// awaitStop returns when stop is closed, ctx ends, or the group stops the server. In the last case the error says why.
	awaitStop(ctx context.Context, stop <-chan struct{}) error
	// close closes the log, and all connections to other servers.
	close() error
}

type roles interface {
	// Members returns the servers as MemberList shows them.
	Members() []*pb.Member
	// inCharge reports whether this server runs the tasks that only one server may run, such as backups.
	inCharge() bool
	isLearner() bool
	term() uint64
	// indexes returns the index of the last Raft entry, and of the last applied one.
	indexes() (last, applied uint64)
	// withoutAuth returns the names of the servers whose version does not support authentication.
	withoutAuth(ctx context.Context) ([]string, error)
}

// condition has the methods that the server's health checks need from the group.
type condition interface {
	hasLeader() bool
	// quorate reports whether enough servers are connected for a write.
	quorate() bool
	// diskFailure returns why this server cannot write its own files, or nil.
	diskFailure() error
	// corrupt reports whether a CORRUPT alarm applies to this server.
	corrupt(ix *mvcc.Index) bool
}
