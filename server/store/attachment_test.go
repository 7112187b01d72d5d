package store_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/settings"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

// A story records what a store does to its log, its group, its front and its attachments. It runs in simulated time.
type story struct {
	mu    sync.Mutex
	lines []string
}

// tell first lets all other goroutines run for the given milliseconds. So whatever does not wait for this step comes before it.
func (s *story) tell(after time.Duration, line string) {
	time.Sleep(after * time.Millisecond)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lines = append(s.lines, line)
}

// task returns a task that takes so many milliseconds to start and to end.
func (s *story) task(name string, start, end time.Duration) store.Task {
	return func(ctx context.Context) error {
		s.tell(start, name+" starts")
		<-ctx.Done()
		s.tell(end, name+" ends")
		return nil
	}
}

func (s *story) check(t *testing.T, want ...string) {
	t.Helper()
	if got, want := strings.Join(s.lines, "\n"), strings.Join(want, "\n"); got != want {
		t.Errorf("the order is:\n%s\n\nwant:\n%s", got, want)
	}
}

type toldLog struct {
	*memory.Datastore
	story *story
}

func (l toldLog) Run(ctx context.Context) error { return l.story.task("log", 0, 0)(ctx) }

type toldGroup struct {
	*equals.Group
	story   *story
	givesUp bool
}

func (g *toldGroup) Start(ctx context.Context) error {
	g.story.tell(0, "group starts")
	return g.Group.Start(ctx)
}

func (g *toldGroup) Identify(ctx context.Context) (*mvcc.Member, error) {
	g.story.tell(100, "group identifies")
	return g.Group.Identify(ctx)
}

func (g *toldGroup) Launch(ctx context.Context, api etcdv3.Options, spawn func(store.Task)) bool {
	if g.givesUp {
		<-ctx.Done()
		return false
	}
	g.story.tell(100, "group launches")
	return g.Group.Launch(ctx, api, spawn)
}

type toldFront struct{ story *story }

func (f toldFront) Attach(*grpc.Server) ([]store.Task, error) {
	f.story.tell(100, "front attaches")
	return []store.Task{f.story.task("front", 1, 40)}, nil
}

func (toldFront) Dial(context.Context) (net.Conn, error) { return nil, net.ErrClosed }
func (toldFront) Offer() store.Offer                     { return store.Offer{} }
func (toldFront) Ready()                                 {}

// options returns the options of a store with one attachment for each span.
func (s *story) options() store.Options {
	log, logger := memory.NewDatastore(), slog.New(slog.DiscardHandler)
	group := equals.New(equals.Options{Log: log, Logger: logger, Self: func() equals.Self { return equals.Self{Name: "default"} }})
	o := store.Options{Settings: settings.Default(), Log: toldLog{log, s}, Group: &toldGroup{Group: group, story: s}, Logger: logger}
	o.Attach(store.Attachment{
		Open:  func(*store.Store) error { s.tell(0, "first opens"); return nil },
		Begin: func(context.Context) error { s.tell(100, "first begins"); return nil },
		Close: func() { s.tell(0, "first closes") },
		Offer: func() store.Offer { s.tell(100, "offer"); return store.Offer{} },
	})
	o.Attach(store.Attachment{
		Open:  func(*store.Store) error { s.tell(0, "second opens"); return nil },
		Close: func() { s.tell(0, "second closes") },
	})
	o.Attach(store.Attachment{Span: store.PastLastWrite, Run: s.task("PastLastWrite", 2, 5)})
	o.Attach(store.Attachment{Span: store.WithFront, Run: s.task("WithFront", 2, 30)})
	o.Attach(store.Attachment{Span: store.AfterLaunch, Run: s.task("AfterLaunch", 1, 20)})
	o.Attach(store.Attachment{Span: store.WithEngine, Run: s.task("WithEngine", 1, 10)})
	return o
}

// run opens a store, runs it for a minute or until it fails, and closes it.
func (s *story) run(t *testing.T, o store.Options) error {
	opened, err := store.Load(t.Context(), o)
	if err != nil {
		return err
	}
	defer opened.Close()
	if err := opened.Start(t.Context()); err != nil {
		return err
	}
	defer s.tell(0, "Run returns")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	defer time.AfterFunc(time.Minute, cancel).Stop()
	return opened.Run(ctx, toldFront{s})
}

var (
	wholeStart = []string{
		"first opens", "second opens", "group starts", "log starts", "group identifies", "WithEngine starts", "group launches",
		"first begins", "AfterLaunch starts", "PastLastWrite starts", "offer", "front attaches", "front starts", "WithFront starts",
	}
	endOfServing = []string{"WithEngine ends", "AfterLaunch ends", "WithFront ends", "front ends"}
	lastSteps    = []string{"log ends", "Run returns", "second closes", "first closes"}
)

// The package's comment has these steps.
func TestOrderOfAttachments(t *testing.T) {
	bubble.Run(t, "a whole run", func(t *testing.T) {
		s := new(story)
		o := s.options()
		// The stop writes the remaining time of this lease.
		var data *sqllog.Store
		var stopping atomic.Bool
		o.Attach(store.Attachment{
			Open: func(s *store.Store) error { data = s.Data; return nil },
			Span: store.WithFront,
			Run: func(ctx context.Context) error {
				_, err := data.Do(ctx, &pb.LeaseGrantRequest{ID: 1, TTL: 3600}, 0)
				<-ctx.Done()
				stopping.Store(true)
				return err
			},
			Observe: func(u sqllog.Update) {
				if u.Kind == sqllog.Committed && len(u.Leases) > 0 && stopping.Load() {
					s.tell(50, "leases are recorded")
				}
			},
		})
		assert.OK(t, s.run(t, o))
		s.check(t, slices.Concat(wholeStart, endOfServing, []string{"leases are recorded", "PastLastWrite ends"}, lastSteps)...)
	})
	bubble.Run(t, "a start that is given up", func(t *testing.T) {
		s := new(story)
		o := s.options()
		o.Group.(*toldGroup).givesUp = true
		assert.OK(t, s.run(t, o))
		s.check(t, slices.Concat(wholeStart[:slices.Index(wholeStart, "group launches")], []string{"WithEngine ends"}, lastSteps)...)
	})
	failure := errors.New("the attachment has failed")
	bubble.Run(t, "a task that fails", func(t *testing.T) {
		s := new(story)
		o := s.options()
		o.Attach(store.Attachment{Span: store.AfterLaunch, Run: func(context.Context) error { time.Sleep(time.Second); return failure }})
		assert.Equal(t, errors.Is(s.run(t, o), failure), true)
		s.check(t, slices.Concat(wholeStart, endOfServing, []string{"PastLastWrite ends"}, lastSteps)...)
	})
	bubble.Run(t, "a Begin that fails", func(t *testing.T) {
		s := new(story)
		o := s.options()
		o.Attachments[0].Begin = func(context.Context) error { return failure }
		assert.Equal(t, errors.Is(s.run(t, o), failure), true)
		s.check(t, slices.Concat(wholeStart[:slices.Index(wholeStart, "first begins")], []string{"WithEngine ends"}, lastSteps)...)
	})
	bubble.Run(t, "an Open that fails", func(t *testing.T) {
		s := new(story)
		o := s.options()
		o.Attachments[1].Open = func(*store.Store) error { return failure }
		assert.Equal(t, errors.Is(s.run(t, o), failure), true)
		s.check(t, "first opens", "first closes")
	})
}
