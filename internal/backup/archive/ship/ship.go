package ship

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Options says where and how a store is backed up.
type Options struct {
	Place destination.Target
	// Interval is the longest wait before an upload.
	Interval time.Duration
	// KeepFor is how far back the backup reaches. 0 keeps everything.
	KeepFor time.Duration
	// Recipients, if there are any, are the keys that the objects are encrypted to.
	Recipients []age.Recipient
	// Unencrypted allows uploads without Recipients to a backup that was encrypted.
	Unencrypted bool
	// SnapshotsEncrypted is asked before the first upload without Recipients to a place without a continuous backup. Optional.
	SnapshotsEncrypted func(context.Context) (bool, error)
	// Conditions gets the states that need an operator. Buried returns the plan for a timeline with buried writes. Both are optional.
	Conditions *condition.List
	Buried     func(archive.StoreID, archive.TimelineID) remedy.Plan
	// Rival returns the plan for a place to which a clone writes too. Optional.
	Rival func(place string) remedy.Plan
	// Issuer returns archive.Mark.Issuer. Optional.
	Issuer func() string
	// Chosen is the store that --restore-if-empty was given, or 0.
	Chosen archive.StoreID
	// NewStore is the ID for a store that has none yet. Optional: see uploader.identify.
	NewStore archive.StoreID
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine
}

// Engine is the part of sqllog.Store that a Shipper uses.
type Engine interface {
	Index() *mvcc.Index
	Linearizable(ctx context.Context) (*mvcc.Index, error)
	PastValues(ctx context.Context, positions []int64) ([][]byte, error)
	Do(ctx context.Context, request any, size int) (any, error)
}

// Source is a running store.
type Source struct {
	Store Engine
	Log   drivers.Log
	// InCharge reports whether this server writes the backup.
	InCharge func() bool
	// Tenure returns a number that changes if this server loses the charge and gets it back.
	Tenure func() uint64
	// Members returns the cluster's ID and servers, for the mark. Without it the Shipper writes no mark.
	Members func() (cluster uint64, _ []archive.MarkedMember)
	// Marked gets the error of each attempt at the mark, and nil when there is nothing to report. Members needs it.
	Marked func(error)
	// HighestClaim returns the highest claim that the place is known to have had. Optional.
	HighestClaim func() int64
	// Compare is called before this server claims a timeline. It returns when the store has been compared with the place. Optional.
	Compare func(context.Context) error
	// Vanished is called when the place lacks what this server has uploaded. It must not block. Optional.
	Vanished func()
	// Corrupt reports whether this server's data must not be trusted.
	Corrupt func(*mvcc.Index) bool
	// Delay is how long Store may hide a write from the backup. Hidden must then be set. It returns Store.Index, and the time of
	// the first hidden write, or zero.
	Delay  time.Duration
	Hidden func() (*mvcc.Index, time.Time)
}

// StopTime is how long a stopping server goes on uploading.
const StopTime = 10 * time.Second

// tuning has the sizes that tests make smaller.
type tuning struct {
	pieceBytes, objectBytes int64
	// fanIn is how many objects are merged into one.
	fanIn int
	// A base is due after baseEntries entries, or after baseBytes stored bytes at the earliest. See keeper.baseDue.
	baseEntries, baseBytes int64
}

// Shipper uploads a store's log.
type Shipper struct {
	opts   Options
	tuning tuning
	logger *slog.Logger
	source Source // set by Attach
	lister archive.Lister
	// round is the time between two listings.
	round time.Duration
	// wall is the clock that dates objects, and by which they expire.
	wall func() time.Time
	// wanted has the keeper's requests for a moment to take a base of. The answer is nil if the upload failed.
	wanted chan chan *moment
	// holding tells the uploader that the scrubber waits for it. Further signals are dropped while one is unread.
	holding chan struct{}
	// These channels carry the requests of Flush, Rebase and StandBy, and the results of Listings.
	flushes, rebases, standbys chan request
	listings                   chan *Listing

	// checked says whether a base is intact, by the name of its last part. See Shipper.intact.
	checked sync.Map

	// led is when this server was last known to be in charge.
	led atomic.Pointer[time.Time]

	mu sync.Mutex
	state
}

// state is shared by the uploader, the keeper, the scrubber and the metrics.
type state struct {
	// cursor is the end of the backup, while this server continues it. It is nil if the place must be listed first.
	cursor *cursor
	// kept is the end of the backup as far as known. The log after it is kept. The zero End keeps everything.
	kept drivers.End
	// unchained is set while there is no span that the log could continue. The field "kept" does not count then.
	unchained bool
	// provenAt is the last time at which the backup was known to have all changes, or zero. hidden is moment.hidden of that time.
	provenAt time.Time
	hidden   time.Duration
	// safeAt is like provenAt, but a start or another server's upload also moves it. An upload is overdue from then.
	safeAt time.Time
	// covered is where the log ended at the last successful step.
	covered int64
	// firstBase and laterBase are the bases that the uploader and the keeper are taking.
	firstBase, laterBase pin
	// putAt is when the last object was uploaded.
	putAt time.Time
	// refused is set while the last upload has failed.
	refused bool
	// overruled is set if the store may have scrubbed beyond the limit since the last successful step.
	overruled bool
	stats
	// noteLost is set when a listing lacks the note with the lineage. The next step of the uploader clears it.
	noteLost bool
}

// caughtUp reports whether this server has uploaded every change that clients have made in the index.
func (st *state) caughtUp(ix *mvcc.Index) bool {
	return st.cursor != nil && st.cursor.data == fingerprintOf(ix)
}

// pin keeps the entries that are live at a position. The zero pin keeps nothing.
type pin struct {
	position int64
	since    time.Time
}

// cursor is the end of a span.
type cursor struct {
	store    archive.StoreID
	timeline archive.TimelineID
	end      drivers.End
	rev      int64
	// data is known only if this server uploaded the end.
	data fingerprint
	// noted is what the notes of the timeline say.
	noted archive.LineageAt
}

// moment is a state of the store at the end of a log object.
type moment struct {
	index *mvcc.Index
	// at is by the monotonic clock. wall is the time that the objects get.
	at, wall time.Time
	// hidden is the age of the first write that the index hides, or 0.
	hidden time.Duration
	cursor
}

// now returns the store's present state, without a cursor. It is dated before any hidden write, or the clock would seem to go back.
func (s *Shipper) now() *moment {
	m := &moment{at: time.Now(), wall: s.wall(), index: s.source.Store.Index()}
	if s.source.Hidden != nil {
		var first time.Time
		m.index, first = s.source.Hidden()
		if !first.IsZero() {
			m.hidden = max(m.wall.Sub(first), 0) + time.Millisecond
			m.wall = first
		}
	}
	return m
}

// New returns a Shipper. Its method Limit works once Attach was called.
func New(opts Options, logger *slog.Logger) *Shipper {
	return &Shipper{
		opts: opts, logger: logger.With("place", opts.Place.String()), wanted: make(chan chan *moment), wall: opts.Machine.Now,
		holding: make(chan struct{}, 1),
		flushes: make(chan request), rebases: make(chan request), standbys: make(chan request), listings: make(chan *Listing, 1),
		round:  roundOf(opts.Interval),
		tuning: tuning{archive.PieceBytes, int64(machine.ScaledToMemory(archive.ObjectBytes)), 32, 2 << 20, 64 << 20},
		state:  state{safeAt: time.Now()},
	}
}

// Attach gives the Shipper its store.
func (s *Shipper) Attach(source Source) { s.source = source }

// storeID returns the ID of the running store, or 0 if it has none yet.
func (s *Shipper) storeID() archive.StoreID { return archive.StoreIDOf(s.source.Store.Index()) }

// lately is longer than a server takes from its resignation to its last upload.
const lately = 30 * time.Second

// Led notes that this server is in charge. A leadership may be too short for Source.InCharge to show it. Led does not block.
func (s *Shipper) Led() {
	if at := s.led.Load(); at == nil || time.Since(*at) > time.Second {
		s.led.Store(new(time.Now()))
	}
}

func (s *Shipper) ledLately() bool {
	at := s.led.Load()
	return at != nil && time.Since(*at) < lately
}

// Run keeps the backup until ctx ends. Then it uploads the rest, for at most StopTime, and returns the error of that upload.
// The store must run until Run has returned.
func (s *Shipper) Run(ctx context.Context) error {
	s.logger.Info("the continuous backup is on", "interval", s.opts.Interval, "keep_for", s.opts.KeepFor, "encrypted", len(s.opts.Recipients) > 0)
	ctx = destination.WithWarnings(ctx, func(err error) { s.logger.Warn(err.Error()) })
	var keeping sync.WaitGroup
	defer keeping.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop() // or a panic of the uploader would wait for the keeper, and nobody would hear of it
	keeping.Go(func() { defer contain.Catch(ctx); (&keeper{Shipper: s}).run(ctx) })
	if s.source.Members != nil {
		keeping.Go(func() { defer contain.Catch(ctx); s.keepMarking(ctx) })
	}
	work, abort := context.WithCancel(context.WithoutCancel(ctx))
	defer abort()
	keeping.Go(func() {
		<-ctx.Done()
		select {
		case <-time.After(StopTime):
			abort()
		case <-work.Done():
		}
	})
	return (&uploader{Shipper: s}).run(work, ctx.Done())
}

func (s *Shipper) update(change func(*state)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.state)
}

func (s *Shipper) current() state {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state
}

const (
	// firmFor is how long an upload may be overdue before a full store stops keeping the log for it.
	firmFor = 5 * time.Second
	// firmBase is the same for a base that is being taken.
	firmBase = 15 * time.Minute
	// maxFirm limits the interval and firmFor together. The log of a long interval must not make a store refuse writes.
	maxFirm = 5 * time.Minute
)

// Limit implements sqllog.Options.Backup. It returns the position up to which the store may scrub. The log can be followed from an entry
// only while that entry exists, so the limit lies just below the end of the backup.
//
// A full store may overrule a limit that is not firm. The limit is firm only while this server's uploads succeed. So an outage of the
// place costs a gap in the backup, and does not make the store refuse writes.
func (s *Shipper) Limit() (position int64, firm bool) {
	ix := s.source.Store.Index()
	st := s.current()
	if st.cursor != nil && ix.Compact > st.cursor.rev {
		wait.Nudge(s.holding)
	}
	onTime := time.Since(st.safeAt) < min(s.opts.Interval+firmFor, maxFirm)
	position, firm = st.kept.Position, st.cursor != nil && onTime
	if st.unchained {
		position, firm = ix.End.Position, true
	}
	for _, p := range []pin{st.firstBase, st.laterBase} { // a base reads its values from the log while it is uploaded
		if p.position != 0 && p.position <= position {
			position, firm = p.position, firm && time.Since(p.since) < firmBase
		}
	}
	return max(position-1, 0), firm
}

// Overruled notes that the store lets its scrubber pass the limit. It does not block.
func (s *Shipper) Overruled() { s.update(func(st *state) { st.overruled = true }) }

// list reads the catalog of the place.
func (s *Shipper) list(ctx context.Context) (*archive.Catalog, error) {
	c, err := s.lister.List(ctx, s.opts.Place)
	if err != nil {
		return nil, err
	}
	var oldest, newest time.Time
	if own := c.Store(s.storeID()); own != nil {
		for _, t := range own.Timelines {
			if len(t.Spans) > 0 && (oldest.IsZero() || t.Spans[0].First.Time.Before(oldest)) {
				oldest = t.Spans[0].First.Time
			}
			if t.Head() != nil && newest.IsZero() {
				newest = t.Head().Last.Time
			}
		}
	}
	s.update(func(st *state) { st.oldest, st.newest = oldest, newest })
	return c, nil
}

// put uploads an object.
func (s *Shipper) put(ctx context.Context, o *archive.Object, data []byte) error {
	err := s.opts.Place.PutObject(ctx, o.Name(), data)
	s.lister.Changed(o)
	s.update(func(st *state) {
		st.refused = err != nil
		if err == nil {
			st.count(o)
			st.putAt = time.Now()
		}
	})
	return err
}

// note adds a note to a timeline of the last listing.
func (s *Shipper) note(ctx context.Context, t *archive.Timeline, o *archive.Object) error {
	err := t.PutNote(ctx, s.opts.Place, o)
	s.update(func(st *state) { st.refused = err != nil })
	return err
}

// failed counts and logs a failure.
func (s *Shipper) failed(r *logging.Reminder, message string, err error) {
	s.update(func(st *state) { st.failures++ })
	// Each attempt has an object with a new name, but that makes no new reason.
	reason := slices.DeleteFunc(strings.Fields(err.Error()), func(word string) bool { return strings.Contains(word, "/") })
	if r.Due(strings.Join(reason, " ")) {
		s.logger.Error(message, "error", err)
	}
}

// Covers reports whether this server has seen that the backup has all changes of clients up to a position. It also works after Run.
func (s *Shipper) Covers(position int64) bool {
	st := s.current()
	return position <= st.covered || st.cursor != nil && position <= st.cursor.end.Position
}

// maxMarkAge limits the time for which a busy store leaves a mark that was deleted or damaged.
const maxMarkAge = 5 * time.Minute

// keepMarking writes an archive.Mark when the members change, and whenever nothing was uploaded for a while.
//
// An empty server watches the place before it restores the store. If an idle store left the place unchanged for Mark.Quiet, that server
// would take it for lost, and start a second copy. The marks have a goroutine of their own, because a store whose uploads are refused
// still serves clients.
func (s *Shipper) keepMarking(ctx context.Context) {
	quiet := archive.QuietTime(s.opts.Interval + s.source.Delay)
	// A mark is due well before the quiet time ends, and well after the next upload of a busy store.
	due, pause := quiet*2/3, min(quiet/6, time.Second)
	var marked []archive.MarkedMember
	var markedAt time.Time
	defer s.source.Marked(nil)
	for wait.Sleep(ctx, pause) {
		id := s.storeID()
		if id == 0 || !s.source.InCharge() {
			marked = nil // another server may write a mark meanwhile
			s.source.Marked(nil)
			continue
		}
		mark := archive.Mark{Tag: rand.Uint64(), Quiet: quiet}
		mark.Cluster, mark.Members = s.source.Members()
		isIdle := min(time.Since(markedAt), time.Since(s.current().putAt)) >= due
		isCurrent := time.Since(markedAt) < maxMarkAge && reflect.DeepEqual(mark.Members, marked)
		if !isIdle && isCurrent {
			continue
		}
		if s.opts.Issuer != nil {
			mark.Issuer = s.opts.Issuer()
		}
		marked, markedAt = mark.Members, time.Now()
		err := archive.PutMark(ctx, s.opts.Place, id, mark)
		if ctx.Err() != nil || s.Failure() != nil { // the uploader reports a place that is away
			s.source.Marked(nil)
		} else {
			s.source.Marked(err)
		}
		if err != nil {
			marked = nil // so a busy store tries again too
			wait.Sleep(ctx, due)
		}
	}
}
