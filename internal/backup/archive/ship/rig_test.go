package ship

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestMain reads one backup outside of any bubble. Package archive shares its decoder, whose channels must not belong to a bubble.
func TestMain(m *testing.M) {
	p, packer := newPlace(), archive.NewPacker(nil)
	must(packer.Add(&drivers.Batch{Entries: []drivers.Entry{{Kind: mvcc.KindBarrier, Meta: []byte{0}}}}))
	o := &archive.Object{Store: 1, Kind: archive.KindBase, Final: true, Range: archive.Range{ToRev: 1}}
	data := archive.Encode(o, []*archive.Piece{got(packer.Pack(0))})
	p.objects[o.Name()] = data
	ctx := context.Background()
	got(got(got(archive.List(ctx, p)).Stores[0].Open(ctx, archive.OpenOptions{})).Index(ctx))
	os.Exit(m.Run())
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func got[T any](v T, err error) T {
	must(err)
	return v
}

var errAway = errors.New("the bucket is away")

// place is a bucket in memory.
type place struct {
	destination.Target // for the methods that a continuous backup does not call

	mu      sync.Mutex
	objects map[string][]byte
	puts    int
	// room, if set, limits the number of objects.
	room int
	// listTime and putTime are how long a listing and an upload take.
	listTime, putTime time.Duration
	// away fails every call. hangs blocks every call. deaf stores an object, but reports a failure.
	away, hangs, deaf atomic.Bool
	// lockedUntil has the end of each object's lock, if lockFor is set.
	lockFor     time.Duration
	lockedUntil map[string]time.Time
}

func newPlace() *place {
	return &place{objects: map[string][]byte{}, lockedUntil: map[string]time.Time{}}
}

func (p *place) String() string { return "test/" }

func (p *place) with(ctx context.Context, do func() error) error {
	for p.hangs.Load() {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Second):
		}
	}
	if p.away.Load() {
		return errAway
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return do()
}

func (p *place) PutObject(ctx context.Context, name string, data []byte) error {
	time.Sleep(p.putTime)
	return p.with(ctx, func() error {
		if old, ok := p.objects[name]; ok && string(old) != string(data) {
			panic("overwritten: " + name)
		}
		if p.room > 0 && len(p.objects) >= p.room {
			return destination.ErrNoRoom
		}
		p.objects[name], p.lockedUntil[name] = slices.Clone(data), time.Now().Add(p.lockFor)
		if p.puts++; p.deaf.Load() {
			return errAway
		}
		return nil
	})
}

func (p *place) ReadObject(ctx context.Context, name string, offset, length int64) (part []byte, err error) {
	err = p.with(ctx, func() error {
		data, ok := p.objects[name]
		if !ok {
			return fs.ErrNotExist
		}
		size := int64(len(data))
		part = slices.Clone(data[min(offset, size):min(offset+length, size)])
		return nil
	})
	return part, err
}

func (p *place) ScanObjects(ctx context.Context, prefix string, begin func() destination.Visitor) error {
	visit := begin()
	time.Sleep(p.listTime)
	return p.with(ctx, func() error {
		for name, data := range p.objects {
			if strings.HasPrefix(name, prefix) {
				visit(name, int64(len(data)))
			}
		}
		return nil
	})
}

func (p *place) RemoveObject(ctx context.Context, name string) error {
	return p.with(ctx, func() error {
		if time.Now().Before(p.lockedUntil[name]) {
			return destination.ErrLocked
		}
		delete(p.objects, name)
		return nil
	})
}

// edit changes the place behind the server's back.
func (p *place) edit(do func(objects map[string][]byte)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	do(p.objects)
}

func (p *place) uploads() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.puts
}

// store returns the only store of the place.
func (p *place) store(t *testing.T) *archive.StoreBackup {
	t.Helper()
	s, err := got(archive.List(t.Context(), p)).Choose("")
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// world is a log, and what its clients have seen.
type world struct {
	// cutOff, if set, holds the linearizable reads of each new Shipper until it is closed.
	cutOff chan struct{}

	// earlier makes the servers write as a release without a lineage.
	earlier bool

	t     *testing.T
	log   *memory.Database
	place *place
	opts  Options
	// states has the keys and values at each revision.
	states  map[int64]map[string]string
	rev     int64
	pressed atomic.Bool
	// skew is added to the times of batches, and to the clock by which objects expire.
	skew atomic.Int64
}

func newWorld(t *testing.T) *world {
	p := newPlace()
	return &world{t: t, log: memory.NewDatabase(), place: p, opts: Options{Place: p, Interval: time.Second}, states: map[int64]map[string]string{1: {}}, rev: 1}
}

// inBothWorlds runs a test with a lineage, and again as the earlier releases would write the store.
func inBothWorlds(t *testing.T, test func(*testing.T, *world)) {
	t.Run("with a lineage", func(t *testing.T) { inWorld(t, test) })
	t.Run("without", func(t *testing.T) {
		inWorld(t, func(t *testing.T, w *world) {
			w.earlier = true
			test(t, w)
		})
	})
}

// clone returns a world with a copy of the log, which must not be scrubbed, and the same place.
func (w *world) clone() *world {
	c := &world{t: w.t, earlier: w.earlier, log: memory.NewDatabase(), place: w.place, opts: w.opts, states: maps.Clone(w.states), rev: w.rev}
	end := w.log.Bounds().End
	err := w.log.Open().Follow(w.t.Context(), drivers.End{}, func(b *drivers.Batch) error {
		if got(c.log.AppendForeign(b)) == end {
			return errStopReading
		}
		return nil
	})
	if !errors.Is(err, errStopReading) {
		w.t.Fatal(err)
	}
	return c
}

// server is a store with its Shipper.
type server struct {
	*world
	*Shipper
	data     *sqllog.Store
	inCharge atomic.Bool
	tenure   atomic.Uint64
	// unreadable, if set, is the error of the Shipper's reads of the log.
	unreadable atomic.Pointer[error]
	// stop stops the server cleanly.
	stop func()
}

// failingLog is a log that cannot be followed while fails is set.
type failingLog struct {
	drivers.Shared
	fails *atomic.Pointer[error]
}

func (l failingLog) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	if err := l.fails.Load(); err != nil {
		return *err
	}
	return l.Shared.Follow(ctx, after, fn)
}

func (w *world) start(inCharge bool) *server {
	logger := slog.New(slog.DiscardHandler)
	opts := w.opts
	opts.Conditions = condition.NewList(logger)
	s := &server{world: w, Shipper: New(opts, logger)}
	s.inCharge.Store(inCharge)
	s.tuning = tuning{pieceBytes: 2 << 10, objectBytes: 64 << 10, fanIn: 4, baseEntries: 300, baseBytes: 1 << 20}
	s.wall = func() time.Time { return time.Now().Add(time.Duration(w.skew.Load())) }
	log := w.log.Open()
	s.data = got(sqllog.Open(w.t.Context(), sqllog.Options{
		Log: log, Logger: logger, Backup: s.Limit, Now: s.wall, Lineage: !w.earlier,
		Pressed: func(context.Context, func() (int64, int64)) bool {
			if !w.pressed.Load() {
				return false
			}
			s.Overruled()
			return true
		},
	}))
	var source Engine = s.data
	if w.cutOff != nil {
		source = cutOffStore{source, w.cutOff}
	}
	s.Attach(Source{
		Store: source, Log: failingLog{log, &s.unreadable},
		InCharge: s.inCharge.Load, Tenure: s.tenure.Load, Corrupt: func(*mvcc.Index) bool { return false },
	})
	storeCtx, stopStore := context.WithCancel(context.Background())
	shipCtx, stopShipper := context.WithCancel(storeCtx)
	var store, shipper sync.WaitGroup
	store.Go(func() { _ = s.data.Run(storeCtx) })
	store.Go(func() { _ = s.data.Follow(storeCtx) })
	shipper.Go(func() { _ = s.Run(shipCtx) })
	s.stop = func() {
		stopShipper()
		shipper.Wait()
		stopStore()
		store.Wait()
	}
	w.t.Cleanup(s.stop)
	synctest.Wait()
	return s
}

func (s *server) do(request any) any {
	s.t.Helper()
	resp, err := s.data.Do(sqllog.WithCaller(s.t.Context(), mvcc.ServerItself), request, 0)
	if err != nil {
		s.t.Fatal(err)
	}
	return resp
}

func (s *server) note(rev int64, change func(map[string]string)) {
	if rev > s.rev {
		s.states[rev] = maps.Clone(s.states[s.rev])
		s.rev = rev
		change(s.states[rev])
	}
}

func (s *server) put(key, value string) {
	rev := s.do(&pb.PutRequest{Key: []byte(key), Value: []byte(value)}).(*pb.PutResponse).Header.Revision
	s.note(rev, func(m map[string]string) { m[key] = value })
}

func (s *server) delete(key string) {
	rev := s.do(&pb.DeleteRangeRequest{Key: []byte(key)}).(*pb.DeleteRangeResponse).Header.Revision
	s.note(rev, func(m map[string]string) { delete(m, key) })
}

// churn overwrites a few keys, with a pause after each write.
func (s *server) churn(n int, pause time.Duration) {
	for range n {
		s.put(fmt.Sprint("key", s.rev%7), fmt.Sprint("value", s.rev))
		synctest.Sleep(pause)
	}
}

// compact compacts at the current revision, and scrubs as far as the holds allow.
func (s *server) compact() {
	if s.data.Index().Compact < s.rev {
		s.do(&pb.CompactionRequest{Revision: s.rev})
	}
	got(s.data.Prune(s.t.Context(), func(context.Context) error { return nil }))
}

func (w *world) open(m archive.Moment) (*archive.View, error) {
	v, err := w.place.store(w.t).Open(w.t.Context(), archive.OpenOptions{At: m})
	if err == nil {
		w.t.Cleanup(func() { v.Close() })
	}
	return v, err
}

// has checks that a moment of the backup is the state that clients saw at a revision.
func (w *world) has(m archive.Moment, rev int64) {
	w.t.Helper()
	v, err := w.open(m)
	if err != nil {
		w.t.Fatalf("%+v: %v", m, err)
	}
	w.shows(v, rev)
}

func (w *world) shows(v *archive.View, rev int64) {
	w.t.Helper()
	state := map[string]string{}
	ix, err := v.Index(w.t.Context())
	if err == nil {
		err = v.Live(w.t.Context(), ix, func(key string, _ *mvcc.Version, value []byte) error {
			state[key] = string(value)
			return nil
		})
	}
	if err != nil || v.At.Revision != rev || !maps.Equal(state, w.states[rev]) {
		w.t.Fatalf("the backup has %v at revision %d (error %v), want %v at %d", state, v.At.Revision, err, w.states[rev], rev)
	}
}

// hasAll checks the newest moment, and every revision from the given one on.
func (w *world) hasAll(from int64) {
	w.t.Helper()
	w.has(archive.Moment{}, w.rev)
	for rev := from; rev <= w.rev; rev++ {
		w.has(archive.Moment{Revision: rev}, rev)
	}
}

// reasons checks why the timelines began, oldest first.
func (w *world) reasons(want ...archive.Reason) {
	w.t.Helper()
	var reasons []archive.Reason
	for _, t := range slices.Backward(w.place.store(w.t).Timelines) {
		reasons = append(reasons, t.Reason)
	}
	if !slices.Equal(reasons, want) {
		w.t.Fatalf("the timelines began with %v, want %v", reasons, want)
	}
}

// reports checks the server's conditions, in alphabetical order.
func (s *server) reports(want ...condition.Name) {
	s.t.Helper()
	var names []condition.Name
	all := s.Shipper.opts.Conditions.All()
	for _, c := range all {
		names = append(names, c.Name)
	}
	if !slices.Equal(names, want) {
		s.t.Fatalf("the server reports %v, want %v", all, want)
	}
}

// buried returns the timelines that a restore would ask about.
func (w *world) buried() []*archive.Timeline {
	w.t.Helper()
	_, err := w.place.store(w.t).Newest(w.t.Context(), nil)
	if b, ok := errors.AsType[*archive.BuriedError](err); ok {
		return b.Buried
	}
	if err != nil {
		w.t.Fatal(err)
	}
	return nil
}

// accept accepts the loss of all buried writes.
func (w *world) accept() {
	for _, t := range w.buried() {
		must(t.PutNote(w.t.Context(), w.place, w.place.store(w.t).NewNote(t, archive.Accepted)))
	}
}

// restored returns a world whose log is a restore of the newest moment of a timeline.
func (w *world) restored(timeline string) *world {
	store := w.place.store(w.t)
	v := got(w.open(archive.Moment{Timeline: timeline}))
	ix, rev := got(v.Index(w.t.Context())), store.Revision()+lineage.RestoreDistance
	batch := &drivers.Batch{ID: drivers.BatchID{byte(rev)}, Time: time.Now()}
	r := mvcc.NewRestorer(rev, func(e drivers.Entry) error {
		batch.Entries = append(batch.Entries, e)
		return nil
	})
	must(v.Live(w.t.Context(), ix, r.Put))
	must(errors.Join(r.Add(&mvcc.Row{Main: rev}), r.Finish(ix.Metadata()), r.Identify(mvcc.Identity{Store: uint64(store.ID), Restored: rev})))
	if l := ix.LoggedLineage(); l != nil && !w.earlier {
		for _, t := range store.Timelines {
			l = l.Waive(t.Lineage.Points()...)
		}
		must(r.Descend(l.Restore(rev), rev))
		lineage.Stamp((*[16]byte)(&batch.ID), l.Current().ID)
	}
	c := &world{t: w.t, earlier: w.earlier, log: memory.NewDatabase(), place: w.place, opts: w.opts, states: map[int64]map[string]string{rev: w.states[v.At.Revision]}, rev: rev}
	got(c.log.AppendForeign(batch))
	return c
}
