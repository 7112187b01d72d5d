package witness

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// The habits of a server.
const (
	exact        = "tests and stores in one step"
	testsFirst   = "tests before the body"
	storesLosers = "stores the body of a late loser"
	failsLosers  = "fails a late loser"
	emptied      = "is emptied before a late loser"
	overwrites   = "ignores the condition"
)

// server is a bucket in memory.
type server struct {
	destination.Target
	habit   string
	objects sync.Map
}

func (s *server) String() string { return s.habit }

func (s *server) CreateObject(ctx context.Context, name string, data []byte) error {
	if _, taken := s.objects.Load(name); taken && s.habit != overwrites {
		return fs.ErrExist
	}
	data, _ = io.ReadAll(destination.DelayedBody(ctx, bytes.NewReader(data)))
	if _, taken := s.objects.LoadOrStore(name, data); !taken {
		return nil
	}
	switch s.habit {
	case exact:
		return fs.ErrExist
	case failsLosers:
		return io.ErrUnexpectedEOF
	case storesLosers:
		s.objects.Store(name, data)
		return fs.ErrExist
	case emptied:
		s.objects.Clear()
	}
	s.objects.Store(name, data)
	return nil
}

func (s *server) ReadSmallObject(_ context.Context, name string, _ int64) ([]byte, error) {
	if data, ok := s.objects.Load(name); ok {
		return data.([]byte), nil
	}
	return nil, fs.ErrNotExist
}

func TestProof(t *testing.T) {
	for habit, want := range map[string]struct{ first, repaired error }{
		exact:        {},
		testsFirst:   {ErrUnfit, ErrUnfit},
		storesLosers: {ErrUnfit, ErrUnfit},
		overwrites:   {first: ErrUnfit},
		failsLosers:  {first: io.ErrUnexpectedEOF},
		emptied:      {first: fs.ErrNotExist},
	} {
		simtime.Test(t, func(t *testing.T) {
			s := &server{habit: habit}
			p := NewFitness(NewBucket(s))
			first := p.Require(t.Context())
			s.habit = exact
			if repaired := p.Require(t.Context()); !errors.Is(first, want.first) || !errors.Is(repaired, want.repaired) {
				t.Errorf("a server that %s: got %v, and after its repair %v", habit, first, repaired)
			}
		})
	}
}

func TestProofNoticesAWorseServer(t *testing.T) {
	for habit, after := range map[string]time.Duration{overwrites: 0, testsFirst: 2 * raceInterval} {
		simtime.Test(t, func(t *testing.T) {
			ctx, s := t.Context(), &server{habit: exact}
			p := NewFitness(NewBucket(s))
			err := errors.Join(p.Renew(ctx), p.Renew(ctx))
			objects := 0
			for range s.objects.Range {
				objects++
			}
			if err != nil || objects != 2 {
				t.Errorf("got %v and %d objects, want the probe and one race", err, objects)
			}
			s.habit = habit
			time.Sleep(after)
			if !errors.Is(p.Renew(ctx), ErrUnfit) || !errors.Is(p.Require(ctx), ErrUnfit) {
				t.Errorf("a server that now %s still passes", habit)
			}
		})
	}
}
