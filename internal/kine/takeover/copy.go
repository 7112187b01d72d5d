package takeover

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/kine/statefile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const progressEvery = 2 * time.Second

// copier copies kine's table into a draft, which is a store under a temporary name. Then the copier verifies the copy.
type copier struct {
	*tableAndStore
	state    kinetable.State
	settings keptSettings
	// step and reached say how far the copy has got.
	step    atomic.Pointer[string]
	reached atomic.Int64
}

// newStore describes the store that is being made.
type newStore struct {
	// decision says why it is made. It is set only for SQLite.
	decision statefile.Decision
	// compact is the least compact revision of the copy; see kinetable.Converter.Whole.
	compact int64
	// above is set if the store takes the place of one that it does not continue. It is a revision of that store.
	above int64
	// replaced is the lineage of the store whose place it takes, or nil.
	replaced *lineage.Lineage
	// users has the users and roles of that store, and says whether it had authentication on. It may be nil.
	users *mvcc.Metadata
	// The copy sets these: the table's revision, the store's revision, and the space that its keys take in a kept file.
	copied, begins, liveBytes int64
}

// errGaps means that the copy must be repeated with newStore.compact as the compact revision.
var errGaps = errors.New("the history in kine's table has gaps")

// createStore drafts and publishes the store.
func (s *tableAndStore) createStore(ctx context.Context, fill func(*datastore.Draft) error) error {
	return s.store.create(ctx, func(d *datastore.Draft) error {
		d.Unique = true // machines that were cloned with kine's data must not pass for one store in a shared backup
		return fill(d)
	})
}

// makeStore creates the store from kine's table.
func (s *tableAndStore) makeStore(ctx context.Context) error {
	fill := func(d *datastore.Draft) error { return s.copy(ctx, d) }
	err := s.createStore(ctx, fill)
	if errors.Is(err, errGaps) {
		s.Logger.Warn("the store will lack " + kinetable.Shortened(s.compact))
		err = s.createStore(ctx, fill)
	}
	return err
}

// copy chooses the rows of kine's table, and copies them into a draft store. It then compares the draft with the table.
func (s *tableAndStore) copy(ctx context.Context, d *datastore.Draft) error {
	start := time.Now()
	settings, err := s.inherited(ctx)
	if err != nil {
		return err
	}
	s.keepUsers(settings.Metadata)
	c := &copier{tableAndStore: s, settings: settings}
	defer c.logProgress()()
	if s.status.Revision > 0 {
		s.Logger.Info("taking over kine's data", "revision", s.status.Revision, "store", s.store.name())
	} else {
		s.Logger.Info("kine has no data here: creating an empty store", "store", s.store.name())
	}
	var failed error // keeps the callback's error, because View wraps every error as a read error
	err = s.table.View(ctx, func(v *kinetable.View) error {
		if failed = c.choose(ctx, v); failed == nil {
			failed = d.Fill(ctx,
				func(w *datastore.Writer) error { return c.write(ctx, v, w) },
				func(log *datastore.Reader) error { return c.compare(ctx, v, log) })
		}
		return failed
	})
	if failed != nil && !errors.Is(err, kinetable.ErrDamaged) {
		return failed
	}
	if err == nil && c.state.Rows > 0 {
		s.Logger.Info("kine's data is copied, and the copy matches the table", "rows", c.state.Rows, "revision", c.state.Current, "took", time.Since(start))
	}
	return err
}

func (c *copier) choose(ctx context.Context, v *kinetable.View) error {
	c.step.Store(new("choosing the rows of kine's table"))
	v.CompactTo(c.compact)
	if err := v.Survey(ctx, c.reached.Store); err != nil {
		return err
	}
	c.copied, c.liveBytes = v.State().Current, keptBytes(0, v.State().LiveBytes)
	left, err := v.Shorten(ctx, c.roomForRows())
	if c.state = v.State(); left != "" {
		c.Logger.Warn(left)
	}
	return err
}

// write turns the table's rows into the entries of the draft.
func (c *copier) write(ctx context.Context, v *kinetable.View, w *datastore.Writer) error {
	restorer := mvcc.NewRestorer(v.State().Compact, w.Add)
	add := func(r etcdfile.Row) error {
		return restorer.Add(&mvcc.Row{Main: r.Main, Tombstone: r.Tombstone, KeyValue: r.KeyValue})
	}
	converter, meta, err := kinetable.Convert(ctx, v, add, c.beginStep("copying kine's data"))
	if err != nil {
		return err
	}
	for _, text := range converter.Lost() {
		c.Logger.Warn(text) // only warn: kine could not serve the missing changes either
	}
	if converter.Whole() > 0 && c.compact == 0 {
		c.compact = converter.Whole()
		return errGaps
	}
	if c.begins = meta.Revision; c.above > 0 {
		if c.begins, err = c.raisedAbove(max(c.above, meta.Revision)); err != nil {
			return err
		}
		if err := restorer.Bump(c.begins); err != nil {
			return err
		}
	}
	for _, l := range meta.Leases {
		c.settings.Leases = append(c.settings.Leases, mvcc.Lease{ID: l.ID, TTL: l.TTL})
	}
	return c.settings.Finish(restorer, c.begins, c.replaced)
}

// compare checks that clients will see the same changes in the draft as in kine's table. It reads both at the same time.
func (c *copier) compare(ctx context.Context, v *kinetable.View, log *datastore.Reader) error {
	var copied kinetable.EventSum
	var kv mvccpb.KeyValue
	add := func(r *mvcc.Row) error {
		err := proto.Unmarshal(r.KeyValue, &kv)
		if len(kv.Key) > 0 {
			copied.Add(kinetable.Event{Revision: r.Main, Key: string(kv.Key), Value: kv.Value, Seconds: kv.Lease, Deleted: r.Tombstone})
		}
		return err
	}
	dump := mvcc.NewDump(mvcc.NewIndex())

	var audit *kinetable.Audit
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return log.Entries(ctx, func(e *drivers.Entry) error { return dump.Add(e, add) }) })
	g.Go(func() (err error) {
		audit, err = kinetable.AuditTable(ctx, v, c.beginStep("comparing the copy with kine's table"))
		return err
	})
	if err := g.Wait(); err != nil {
		return err
	}
	return audit.Confirm(&copied)
}

// beginStep notes the step for logProgress, and returns the function that notes each of its rows.
func (c *copier) beginStep(step string) func(*kinetable.Change) {
	c.step.Store(&step)
	return func(row *kinetable.Change) { c.reached.Store(row.ID) }
}

// logProgress has a clock of its own, because one query of a swollen table can take long.
func (c *copier) logProgress() (stop func()) {
	ctx, stop := context.WithCancel(context.Background())
	logger, current, start := c.Logger, c.status.Revision, time.Now()
	go func() {
		for wait.Sleep(ctx, progressEvery) {
			if step := c.step.Load(); step != nil {
				logger.Info(*step, "revision", c.reached.Load(), "of", current, "elapsed", time.Since(start).Round(time.Second))
			}
		}
	}()
	return stop
}
