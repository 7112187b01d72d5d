package usage

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"
	"weak"

	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// byGroup groups the keys as their writes are grouped. Only the metrics use it.
const byGroup usagepb.SpaceRequest_By = -1

// maxRowBytes limits the prefixes and keys in one result. Rows beyond it count as other rows.
const maxRowBytes = 16 << 20

// spaceQuery says what to add up. Equal queries on one index have equal results.
type spaceQuery struct {
	prefix, namespace string
	by                usagepb.SpaceRequest_By
	depth, limit      int
	// user and authRev are set if the caller may read only some of the keys under the prefix.
	user    string
	authRev int64
}

// rowOf returns the name of the row that counts a key, and whether the row has only this key.
func (q *spaceQuery) rowOf(key string) (name string, single bool) {
	switch q.by {
	case usagepb.SpaceRequest_BY_KEY:
		return key, true
	case usagepb.SpaceRequest_BY_PATH:
		return kube.PathOf(key, len(q.prefix), q.depth), false
	case byGroup:
		return groupOf(key), false
	}
	if name = kube.GroupOf(key); len(name) <= len(q.prefix) {
		name = kube.PathOf(key, len(q.prefix), 1)
	}
	if len(name) == len(q.prefix) {
		return key, true
	}
	return name, false
}

type amount struct{ keys, bytes, old, oldBytes int64 }

func (a *amount) add(o amount) {
	a.keys, a.bytes, a.old, a.oldBytes = a.keys+o.keys, a.bytes+o.bytes, a.old+o.old, a.oldBytes+o.oldBytes
}

func (a amount) message() *usagepb.Amount {
	return &usagepb.Amount{Keys: a.keys, Bytes: a.bytes, OldVersions: a.old, OldBytes: a.oldBytes}
}

type spaceRow struct {
	name   string
	single bool
	amount
}

func largerRow(a, b spaceRow) int {
	if c := cmp.Compare(b.bytes+b.oldBytes, a.bytes+a.oldBytes); c != 0 {
		return c
	}
	return strings.Compare(a.name, b.name)
}

// space is the result of a query. It does not change once it is complete.
type space struct {
	revision     int64
	rows         []spaceRow
	other, total amount
	otherRows    int64
	// mostLive and mostOld are the rows with the most bytes of current keys and of old versions. busiest is the key with the most bytes
	// of old versions.
	mostLive, mostOld, busiest spaceRow
	// visited is the number of versions that the walk came across.
	visited int64
	// nameBytes is the length of the names of the rows.
	nameBytes int
}

// measure walks the index once. It counts only the keys for which readable, if not nil, is true.
//
// A row's name is a prefix of its keys, and the keys come in order. So a row is complete as soon as a key does not begin with its
// name, and only the largest of the complete rows are kept.
func measure(ctx context.Context, ix *mvcc.Index, q spaceQuery, readable func(string) bool) (*space, error) {
	s := &space{revision: ix.Rev}
	var open []spaceRow // each name is a prefix of the next one
	keys := 0
	ix.Weigh(rangeOf(q.prefix), func(key string, live *mvcc.Version, old, oldBytes int64) bool {
		if keys++; keys%4096 == 0 && ctx.Err() != nil {
			return false
		}
		s.visited += 1 + old
		if readable != nil && !readable(key) || q.namespace != "" && !kube.InNamespace(q.prefix, key, q.namespace) {
			return true
		}
		r := spaceRow{amount: amount{old: old, oldBytes: oldBytes}}
		if live != nil {
			r.keys, r.bytes = 1, int64(len(key))+int64(live.Size)
		}
		s.total.add(r.amount)
		if oldBytes > s.busiest.oldBytes {
			s.busiest = spaceRow{name: key, single: true, amount: r.amount}
		}
		if r.name, r.single = q.rowOf(key); r.single {
			s.offer(r, q.limit)
			return true
		}
		for len(open) > 0 && !strings.HasPrefix(key, open[len(open)-1].name) {
			s.offer(open[len(open)-1], q.limit)
			open = open[:len(open)-1]
		}
		i := len(open)
		for i > 0 && len(open[i-1].name) >= len(r.name) {
			i--
		}
		if i < len(open) && len(open[i].name) == len(r.name) {
			open[i].add(r.amount)
		} else {
			open = slices.Insert(open, i, r)
		}
		return true
	})
	for _, r := range open {
		s.offer(r, q.limit)
	}
	s.finish(q.limit)
	return s, ctx.Err()
}

// offer takes a complete row. After the first cut, the first limit rows are sorted, and the others wait for the next cut.
func (s *space) offer(r spaceRow, limit int) {
	if r.bytes > s.mostLive.bytes {
		s.mostLive = r
	}
	if r.oldBytes > s.mostOld.oldBytes {
		s.mostOld = r
	}
	if s.otherRows > 0 && largerRow(r, s.rows[limit-1]) > 0 {
		s.other.add(r.amount)
		s.otherRows++
		return
	}
	if s.rows = append(s.rows, r); len(s.rows) == 2*limit {
		slices.SortFunc(s.rows, largerRow)
		s.cut(limit)
	}
}

func (s *space) cut(n int) {
	for _, r := range s.rows[n:] {
		s.other.add(r.amount)
		s.otherRows++
	}
	s.rows = s.rows[:n]
}

func (s *space) finish(limit int) {
	slices.SortFunc(s.rows, largerRow)
	n := 0
	for ; n < min(limit, len(s.rows)) && s.nameBytes < maxRowBytes; n++ {
		s.nameBytes += len(s.rows[n].name)
		s.rows[n].name = strings.Clone(s.rows[n].name) // a result must not keep deleted keys in memory
	}
	s.cut(n)
	s.rows = slices.Clone(s.rows)
	for _, r := range []*spaceRow{&s.mostLive, &s.mostOld, &s.busiest} {
		r.name = strings.Clone(r.name)
	}
}

// largest returns the key or prefix with the most current bytes, or with the most old ones if old versions take more in all.
// It returns nil for an empty store.
func (s *space) largest() *health.Part {
	old := s.mostOld
	if s.busiest.oldBytes >= old.oldBytes/2 {
		old = s.busiest
	}
	switch {
	case s.total.oldBytes > s.total.bytes:
		return &health.Part{Name: old.name, IsKey: old.single, Old: true, Bytes: old.oldBytes}
	case s.total.bytes > 0:
		return &health.Part{Name: s.mostLive.name, IsKey: s.mostLive.single, Bytes: s.mostLive.bytes}
	}
	return nil
}

const (
	// cheapWalk is the number of versions below which a result is never used after the index has changed.
	cheapWalk = 20_000
	// A result stays good for this long for each version that its walk came across. A version takes up to 0.4 µs.
	reusePerVersion       = 2 * time.Microsecond
	scrapeReusePerVersion = 30 * time.Microsecond
	maxReuse              = time.Minute
	// maxKept limits the number of results that are kept. maxRowBytes limits their size.
	maxKept = 16
)

// kept is a result for later use.
type kept struct {
	*space
	query   spaceQuery
	index   weak.Pointer[mvcc.Index]
	compact int64
	at      time.Time
}

// serves reports whether the result may stand in for one of ix.
func (k *kept) serves(ix *mvcc.Index, perVersion time.Duration) bool {
	return k.index.Value() == ix || k.visited >= cheapWalk && time.Since(k.at) < min(time.Duration(k.visited)*perVersion, maxReuse)
}

// spaces lets calls share their walks of the index, so that many callers cost no more than one.
type spaces struct {
	turn chan struct{} // holds a token during a walk

	mu   sync.Mutex
	kept []*kept // the newest last
}

// spaceCall is one call's need for a result.
type spaceCall struct {
	query spaceQuery
	// index returns the newest index. readable is the argument of measure.
	index    func() *mvcc.Index
	readable func(string) bool
	// revision and compact are the lowest revision and compact revision that the result may have.
	revision, compact int64
}

// get returns a kept result, or makes one. A walk takes the newest index, so it serves all equal calls that wait with it.
func (s *spaces) get(ctx context.Context, c spaceCall) (*space, error) {
	if found := s.find(c); found != nil {
		return found, nil
	}
	if err := s.awaitTurn(ctx); err != nil {
		return nil, err
	}
	defer s.endTurn()
	if found := s.find(c); found != nil {
		return found, nil
	}
	k, err := walk(ctx, c.index(), c.query, c.readable)
	if err != nil {
		return nil, err
	}
	s.keep(k)
	return k.space, nil
}

func (s *spaces) awaitTurn(ctx context.Context) error {
	select {
	case s.turn <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *spaces) endTurn() { <-s.turn }

func walk(ctx context.Context, ix *mvcc.Index, q spaceQuery, readable func(string) bool) (*kept, error) {
	result, err := measure(ctx, ix, q, readable)
	return &kept{space: result, query: q, index: weak.Make(ix), compact: ix.Compact, at: time.Now()}, err
}

func (s *spaces) find(c spaceCall) *space {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range s.kept {
		if k.query == c.query && k.revision >= c.revision && k.compact >= c.compact && k.serves(c.index(), reusePerVersion) {
			return k.space
		}
	}
	return nil
}

func (s *spaces) keep(k *kept) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.kept = append(slices.DeleteFunc(s.kept, func(old *kept) bool { return old.query == k.query }), k)
	bytes := 0
	for i, old := range slices.Backward(s.kept) {
		if bytes += old.size(); old != k && (bytes > maxRowBytes || len(s.kept)-i > maxKept) {
			s.kept = slices.Delete(s.kept, 0, i+1)
			break
		}
	}
}

// size estimates the memory of a result.
func (k *kept) size() int {
	const perRow = 64
	return len(k.query.prefix) + len(k.query.namespace) + k.nameBytes + perRow*len(k.rows)
}

func (s *spaces) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.kept = nil
}
