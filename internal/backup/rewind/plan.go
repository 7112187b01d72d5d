package rewind

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/units"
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
			"The history has those changes after revision %d.", units.Count(n, "object"), p.began))
	}
	if err != nil {
		return fmt.Errorf("stopped after %d of %s: %w. To see what is left, run the command with %s and without --apply. "+
			"That list also has keys that others have changed or created meanwhile", p.Summary.Keys, units.Count(len(p.steps), "key"), err, p.Summary.Flags())
	}
	return nil
}

// Close releases the values.
func (p *Plan) Close() { p.spool.close() }
