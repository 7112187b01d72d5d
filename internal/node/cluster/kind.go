package cluster

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/node/cluster/witness"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/internal/storage/datadir"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A kind is what differs between a static cluster, a managed one (--peers) and a pair (--witness). Each kind owns its state. It reads
// the replica and the links, and changes its member only through the interface member.
type kind interface {
	kindLifecycle
	kindLocator
	kindExits
	kindMembership
}

// kindLifecycle lists the steps of a run, in order.
type kindLifecycle interface {
	// tune is called before the log is opened, and loaded before the first connection.
	tune(*raft.Options)
	loaded(*mvcc.Index)
	// started is called when Raft runs. An error ends the start.
	started(context.Context) error
	// tasks returns what runs in the background.
	tasks() []store.Task
	// awaitReady returns false if ctx ends before the member may say that it is ready.
	awaitReady(context.Context) bool
	// handOver is called at a planned stop, before the member resigns. It limits its own time.
	handOver(context.Context)
}

// kindLocator finds the other servers, and answers them.
type kindLocator interface {
	// register adds the kind's services to the peer port.
	register(*grpc.Server)
	// routes implements links.routes.
	routes(known map[uint64][]string) map[uint64][]string
	// currentURLs returns the URLs without those that the members have left behind.
	currentURLs(urls []string) []string
	// fetchMembers fetches the member list from another server.
	fetchMembers(context.Context) (*peer.ClusterView, error)
	// findRivals is called every rivalInterval.
	findRivals(context.Context)
}

// kindExits has the ways in which a member and its cluster part.
type kindExits interface {
	// leave stops a member whose log has removed it. refuseRemoved returns the error for the start of such a member.
	leave()
	refuseRemoved(cause error) error
	// believeRemoval acts after a delay on the report of another member.
	believeRemoval(by uint64, delay time.Duration)
	// beginFork is called before a forcing member's Raft log is replaced. resumed is set if an earlier attempt may have replaced it.
	beginFork(resumed bool) error
	// fork calls the function that removes the other members.
	fork(ctx context.Context, removeOthers func() error) error
}

// kindMembership answers the store's questions about the members. The exported methods are documented on store.Replicated.
type kindMembership interface {
	role() role
	RefusesAdd() error
	WantedMembers() int
	Absence() store.Absence
	// proveFailover has the kind's part of Cluster.ProveFailover.
	proveFailover(context.Context, condition.Effort) condition.Evidence
	// resize is Cluster.Resize on the leader.
	resize(ctx context.Context, members int) (selfmanage.Size, error)
}

// member is what a kind may ask of its Cluster.
type member interface {
	Change(ctx context.Context, request any) ([]*pb.Member, error)
	configureWith(ctx context.Context, returned uint64) error
	whileConfiguring(ctx context.Context, fn func() error) error
	resign(context.Context)
	listenBriefly(context.Context) (closePort func(), _ error)
	end(why error)
	ended() error
}

// A role is what a running member is in its cluster. Only a voter serves all requests. ARCHITECTURE.md shows the roles inside start.Member.
type role int

const (
	voter role = iota
	learner
	founding // with --peers: the cluster has never had all its members (F4)
	unlisted // with --peers: the member has not got the entry that adds it, or was removed
)

func newKind(c *Cluster, o Options, dir *datadir.Contents) kind {
	if len(o.Flags.Peers()) == 0 {
		return &static{replica: c.replica, member: c, rivalry: c.rivalry, reports: c.reports}
	}
	m := newManager(c, o, dir.Has(datadir.Alone))
	if o.Witness == nil {
		return m
	}
	p := &pair{kind: m, replica: c.replica, links: c.links, member: c, managed: m, place: o.Witness, proof: witness.NewProof(o.Witness), lookAgain: make(chan struct{}, 1)}
	m.isPair = p.isPair
	return p
}
