package watch

import (
	"context"
	"errors"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

var errGuard = errors.New("no role any more")

// hasRole permits a watch as long as the user u has the role r.
type hasRole struct{}

func (hasRole) Permit(ix *mvcc.Index) error {
	if u := ix.User("u"); u == nil || !u.Has("r") {
		return errGuard
	}
	return nil
}

// When a client loses its permission, its watcher ends after the last permitted event. A cancelled watcher is not ended a second time.
func TestGuard(t *testing.T) {
	h := NewHub(Options{})
	store, err := sqllog.Open(t.Context(), sqllog.Options{Log: memory.NewDatabase().Open(), Observers: []sqllog.Observer{h.observe}})
	if err != nil {
		t.Fatal(err)
	}
	h.Attach(store)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- store.Run(ctx) }()
	defer func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}()
	do := func(requests ...any) {
		t.Helper()
		for _, r := range requests {
			if _, err := store.Do(ctx, r, 0); err != nil {
				t.Fatal(err)
			}
		}
	}
	put := &pb.PutRequest{Key: []byte("k")}
	do(&pb.AuthUserAddRequest{Name: "u"}, &pb.AuthRoleAddRequest{Name: "r"})
	s := h.NewStream()
	defer s.Close()
	guarded := Request{Range: mvcc.Everything, Guard: hasRole{}}
	s.Watch(guarded)
	do(&pb.AuthUserGrantRoleRequest{User: "u", Role: "r"})
	s.Watch(guarded)
	s.Watch(guarded)
	s.Watch(Request{Range: mvcc.Everything})
	do(put)
	if err := s.Cancel(1); err != nil {
		t.Fatal(err)
	}
	do(&pb.AuthRoleDeleteRequest{Role: "r"}, put)
	got, err := s.Next(ctx)
	if err != nil {
		t.Fatal(err)
	}
	var events, ends []int64
	for _, r := range got {
		if len(r.Events) > 0 {
			events = append(events, r.ID)
		}
		if r.Canceled && r.Reason == errGuard.Error() {
			ends = append(ends, r.ID)
		}
	}
	slices.Sort(events)
	if !slices.Equal(events, []int64{0, 2}) || !slices.Equal(ends, []int64{NoID, 0}) {
		t.Errorf("got events for %v and cancellations of %v, want [0 2] and [-1 0]; responses: %+v", events, ends, got)
	}
	for _, r := range got {
		if r.ID == 0 && len(r.Events) > 1 {
			t.Errorf("the guarded watcher has %d events", len(r.Events))
		}
	}
}

// A commit may have events on both sides of the loss of a permission. The watcher gets the earlier ones, and exactly one cancellation.
func TestPermissionEndsWithinACommit(t *testing.T) {
	for _, c := range []struct {
		before func(*Stream, *mvcc.Index) // runs between Restrict and Publish
		want   string
	}{
		{func(*Stream, *mvcc.Index) {}, "1: events 2 3, 1: cancelled"},
		{func(s *Stream, ix *mvcc.Index) { s.hub.Restrict(ix, 3) }, "1: events 2 3, 1: cancelled"},
		{func(s *Stream, _ *mvcc.Index) { assert.OK(t, s.Cancel(1)) }, "1: cancelled"},
	} {
		store, h := newScriptedHub(Options{})
		store.do(t, h, &pb.AuthUserAddRequest{Name: "u"}, &pb.AuthRoleAddRequest{Name: "r"}, &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"})
		s := h.NewStream()
		defer s.Close()
		s.Watch(Request{ID: 1, Range: mvcc.Everything, Guard: hasRole{}})
		next(t, s)
		b, _ := mvcc.Evaluate(store.ix, mvcc.Env{}, []any{put("a"), put("a"), &pb.AuthRoleDeleteRequest{Role: "r"}, put("a")})
		store.ix = b.Index(store.ix.End)
		h.Restrict(store.ix, 3)
		c.before(s, store.ix)
		h.Publish(store.ix, b.Events())
		assert.Equal(t, summary(next(t, s)), c.want)
	}
}
