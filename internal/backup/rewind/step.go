package rewind

import (
	"context"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/kube/keyspace"
)

// Action is what a rewind does with a key. Scripts read these words.
type Action string

// The actions.
const (
	CreatedAgain Action = "created again"
	ChangedBack  Action = "changed back"
	Deleted      Action = "deleted"
	LeftAlone    Action = "left alone"
	AsItWas      Action = "as it was"
	NewerKept    Action = "kept" // the key exists, and OnlyDeleted is set
)

// Step is the action for one key. In a dry run the step does not hold the key's value.
type Step struct {
	Action Action
	Key    []byte
	// Then and Now are the key's earlier and current mod revisions. 0 means that the key is absent.
	Then, Now int64
	// These fields describe the earlier version. Its time is 0 if it is unknown.
	UnixMs, Lease int64
	Size          int
	// Terminating is set if the earlier version is an object with a deletionTimestamp. It is known only for a key that is written.
	Terminating bool

	value []byte
	// If spooled is set, the value is at this offset of the spool's file instead.
	offset  int64
	spooled bool
	// same is set if both versions have the same value and lease.
	same bool
	// leaseEnded is set if the lease is known to have ended, whether or not a lease has its ID now.
	leaseEnded bool
	// opaque is set if the earlier version is an object that cannot be read.
	opaque bool
	// object is set if the key or its earlier value is that of a Kubernetes object.
	object bool
	// These are the UID, if it is readable, and the create revision of the earlier version.
	uid     string
	created int64
}

// add chooses the action for a key, and adds it to the plan. p.leases must know the key's lease.
func (p *Plan) add(s *Step) {
	s.Action = p.actionFor(s)
	s.Terminating = s.Terminating && (s.Action == CreatedAgain || s.Action == ChangedBack)
	p.matched = true
	p.Summary.Add(s.Action)
	p.Observer.Step(s)
	if s.Action == CreatedAgain || s.Action == ChangedBack || s.Action == Deleted {
		p.steps = append(p.steps, s)
	}
}

func (p *Plan) actionFor(s *Step) Action {
	switch {
	case p.OnlyDeleted && s.Now != 0:
		return NewerKept
	case s.same:
		return AsItWas
	case s.Lease != 0 && (s.leaseEnded || !p.leases[s.Lease]):
		// Do not restore a key whose lease has ended. If it were restored without a lease, it would never expire.
		// If it were restored with its old lease ID, it could be attached to an unrelated lease that now has the same ID.
		return LeftAlone
	case s.Then == 0:
		return Deleted
	case s.Now == 0:
		return CreatedAgain
	}
	return ChangedBack
}

// listLeases loads all leases. If the user may not list them, findLease looks up each lease later.
func (p *Plan) listLeases(ctx context.Context) error {
	p.leases = map[int64]bool{}
	resp, err := pb.NewLeaseClient(p.conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	if status.Code(err) == codes.PermissionDenied {
		return nil
	}
	if err != nil {
		return err
	}
	p.listed = true
	for _, l := range resp.Leases {
		p.leases[l.ID] = true
	}
	return nil
}

// findLease records in p.leases whether a lease still exists. It does nothing if p.listed is true.
func (p *Plan) findLease(ctx context.Context, id int64) error {
	if _, known := p.leases[id]; known || id == 0 || p.listed {
		return nil
	}
	resp, err := pb.NewLeaseClient(p.conn).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id})
	if err != nil {
		return err
	}
	p.leases[id] = resp.TTL >= 0 // TTL is -1 for a missing lease
	return nil
}

// rank orders the steps so that Kubernetes controllers never see an object without its owner. Namespaces come first. Objects that
// controllers create (such as pods) come after other objects, and deletions come last.
func (p *Plan) rank(s *Step) int {
	const (
		namespaces = iota
		others
		owned
		pods
		deletions
	)
	key, root := string(s.Key), p.Keys.Prefix
	if o, ok := keyspace.Parse(key); ok {
		root = o.Root
	}
	resource, _, _ := strings.Cut(strings.TrimPrefix(strings.TrimPrefix(key, root), "/"), "/")
	switch {
	case s.Action == Deleted:
		return deletions
	case resource == "namespaces":
		return namespaces
	case resource == "replicasets", resource == "jobs", resource == "endpointslices", resource == "controllerrevisions":
		return owned
	case resource == "pods":
		return pods
	}
	return others
}
