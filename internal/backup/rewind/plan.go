// Package rewind brings the keys of a running store back to a past moment, by new writes. It is the command keelson rewind, without
// flags and printing.
//
// NewPlan compares the present keys with the server's own history, or with a source. Plan.Apply writes the difference.
//
// # Invariants
//
//   - NewPlan writes nothing. It reads every value that Apply needs, so a bad source changes nothing.
//   - Without Options.Force, Apply writes no key that has changed since the plan was made. The exception is a Kubernetes
//     object that is gone, or has changed since Apply began. Controllers do that in answer to the rewind's own writes, and must not stop it.
//   - A key whose lease has ended is not brought back.
//   - A plan counts the keys that Kubernetes would delete again. Without Options.Force, Apply refuses a plan that brings back nothing else.
//   - There is no plan for a selection that matches no key, because it is probably misspelled.
//   - Each Kubernetes object is written in a revision of its own. kube.NeedsOwnRevision says why.
//   - An object replaces one with another UID by a delete and a create, never by an update. Kubernetes' garbage collector notices the
//     end of a UID only by a delete, so the pods of a replaced ReplicaSet would run on. At most one key is missing between the two.
//
// A Plan is for one goroutine.
package rewind

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/kube"
)

// Options say what to bring back.
type Options struct {
	Keys history.Keys
	To   source.Moment
	// From has the old keys. If it is nil, they come from the server's history.
	From *source.Source
	// ToApply must be set if Plan.Apply will be called. The plan then keeps the values, and refuses what it would else only warn of.
	ToApply bool
	// Force also writes the keys that somebody has changed since the plan was made. It also allows a futile plan.
	Force bool
	// OnlyDeleted forbids every write to a key that exists.
	OnlyDeleted bool
	// OtherStore allows a source that seems to be of another store.
	OtherStore bool
	// MaxOps is the largest number of keys in a transaction. It is lowered if the server allows fewer.
	MaxOps   int
	Observer Observer
}

// Observer is told what a rewind finds.
type Observer interface {
	// Begin is called before the first Step. Step is called for each key that was written since the moment.
	Begin(Target)
	Step(*Step)
	// Conflict is called for a key that has another revision now than in the plan. With OnlyDeleted, Appeared is called instead.
	Conflict(s *Step, now int64)
	Appeared(s *Step, now int64)
	// Progress counts keys. The total is 0 if it is unknown.
	Progress(step string, done, total int64)
	// Note gets a sentence for the user.
	Note(string)
}

// Target is the moment to which a plan goes back.
type Target struct {
	// UnixMs is 0 if the time of the revision is unknown.
	Revision, UnixMs int64
	// In is the source's noun, or "" for the server's history.
	In string
	// Current is the store's revision.
	Current int64
}

// Plan has the writes that bring the keys back.
type Plan struct {
	Options
	Summary Summary
	// JustDeleted is a selected key that the target revision itself deleted. The rewind does not restore it, which may surprise.
	// It may be empty with ToApply.
	JustDeleted string
	// Advice says why Kubernetes would delete Summary.Terminating keys again, and what to do. Futile is set if no other key is brought back.
	Advice string
	Futile bool

	conn   grpc.ClientConnInterface
	leases map[int64]bool // by lease ID: whether the lease exists
	listed bool           // true if leases holds all of the server's leases
	steps  []*Step        // the changes to write
	spool  spool
	// matched is set if the selection has a key, whether or not it has changed.
	matched bool
	// began is the store's revision before the first write. overwritten counts the objects that others have changed since then.
	began       int64
	overwritten atomic.Int64
	// replacing guards replaceErr, which ends all later replacements.
	replacing  sync.Mutex
	replaceErr error
}

// NewPlan makes a plan, which the caller must close. The connection must accept large messages.
func NewPlan(ctx context.Context, conn grpc.ClientConnInterface, o Options) (*Plan, error) {
	p := &Plan{Options: o, conn: conn, spool: spool{room: spoolMemory}}
	if err := p.fill(ctx); err != nil {
		p.Close()
		return nil, err
	}
	slices.SortStableFunc(p.steps, func(a, b *Step) int { return p.rank(a) - p.rank(b) })
	p.Summary.Keys = len(p.steps)
	for from := 0; from < len(p.steps); {
		for _, steps := range p.round(from) {
			p.Summary.Transactions++
			from += len(steps)
		}
	}
	return p, nil
}

// fill finds the steps. It refuses a selection without keys, which is probably misspelled, and a plan that Kubernetes would undo at once.
func (p *Plan) fill(ctx context.Context) error {
	if err := p.findSteps(ctx); err != nil {
		return err
	}
	if !p.matched {
		return p.noKeyError()
	}
	if err := p.findTerminating(ctx); err != nil {
		return err
	}
	if p.Futile && p.ToApply && !p.Force {
		return fmt.Errorf("all that this rewind brings back would be deleted again by Kubernetes: %s Nothing was changed. --force writes the keys anyway", p.Advice)
	}
	return nil
}

func (p *Plan) noKeyError() error {
	what := fmt.Sprintf("under the prefix %q", p.Keys.Prefix)
	switch {
	case p.Keys.Namespace != "":
		what = fmt.Sprintf("of the namespace %q %s", p.Keys.Namespace, what)
	case p.Keys.Exact:
		what = fmt.Sprintf("%q", p.Keys.Prefix)
	}
	if len(p.Keys.Except) > 0 {
		what += " that is not excluded"
	}
	if p.From == nil {
		return fmt.Errorf("the server and its history have no key %s. Check the spelling. For keys that were deleted long ago, add --from", what)
	}
	return fmt.Errorf("the server has no key %s, and the %s has none at revision %d. Check the spelling and the moment", what, p.From.Noun, p.Summary.Revision)
}

func (p *Plan) findSteps(ctx context.Context) error {
	if p.From != nil {
		return p.planFromSource(ctx)
	}
	err := p.planFromHistory(ctx)
	if s := status.Convert(err); s.Code() == codes.OutOfRange { // History has this code only for sqllog.ErrNotKept
		return fmt.Errorf("%s. A backup may have that moment: add --from", s.Message())
	}
	if err == nil && !p.ToApply {
		p.JustDeleted = p.deletedBy(ctx, p.Summary.Revision)
	}
	return history.Explain(err)
}

// Apply writes the plan. Afterwards p.Summary counts what was written, also after an error.
func (p *Plan) Apply(ctx context.Context) error {
	if !p.ToApply {
		panic("rewind: the plan was made without its values")
	}
	p.Summary.Applied = true
	p.Summary.Keys, p.Summary.Transactions = 0, 0
	kv := pb.NewKVClient(p.conn)
	now, err := kv.Range(ctx, &pb.RangeRequest{Key: p.Keys.Range().Key, CountOnly: true})
	if err == nil {
		p.began = now.Header.GetRevision()
		err = p.write(ctx, kv)
	}
	if n := int(p.overwritten.Load()); n > 0 {
		p.Observer.Note(fmt.Sprintf("The rewind has overwritten %s that changed while it wrote, usually by controllers. "+
			"The history has those changes after revision %d.", human.Count(n, "object"), p.began))
	}
	if err != nil {
		return fmt.Errorf("stopped after %d of %s: %w. To see what is left, run the command with %s and without --apply. "+
			"That list also has keys that others have changed or created meanwhile", p.Summary.Keys, human.Count(len(p.steps), "key"), err, p.Summary.Flags())
	}
	return nil
}

// Close releases the values.
func (p *Plan) Close() { p.spool.close() }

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
	if o, ok := kube.ParseKey(key); ok {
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

// Counts has the number of keys for each action.
type Counts struct {
	Created   int `json:"created"`
	Changed   int `json:"changed"`
	Deleted   int `json:"deleted"`
	LeftAlone int `json:"left_alone"`
	Same      int `json:"same"`
	Kept      int `json:"kept,omitempty"`
}

// Add counts one key.
func (n *Counts) Add(action Action) {
	switch action {
	case CreatedAgain:
		n.Created++
	case ChangedBack:
		n.Changed++
	case Deleted:
		n.Deleted++
	case LeftAlone:
		n.LeftAlone++
	case AsItWas:
		n.Same++
	case NewerKept:
		n.Kept++
	}
}

// Summary describes a plan, or what was written of it.
type Summary struct {
	Revision int64  `json:"revision"`
	Timeline string `json:"timeline,omitempty"` // set if the backup has several
	Counts
	Keys         int   `json:"keys"`
	Transactions int   `json:"transactions"`
	Applied      bool  `json:"applied"`
	Header       int64 `json:"now,omitempty"` // the revision after the last transaction
	// Terminating counts the written keys that Kubernetes would delete again. LastGood is the revision that Plan.Advice names, if any.
	Terminating int   `json:"terminating,omitempty"`
	LastGood    int64 `json:"last_good_revision,omitempty"`
}

// Flags returns the flags that name the rewind's moment exactly.
func (s *Summary) Flags() string {
	if s.Timeline != "" {
		return fmt.Sprintf("--timeline %s --to %d", s.Timeline, s.Revision)
	}
	return fmt.Sprintf("--to %d", s.Revision)
}
