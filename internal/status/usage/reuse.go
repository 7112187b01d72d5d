package usage

import (
	"context"
	"slices"
	"sync"
	"time"
	"weak"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
