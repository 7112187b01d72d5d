package etcdv3

import (
	"context"
	"errors"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/watch"
)

type sent struct {
	pb.Watch_WatchServer
	messages []*encoded
	sent     func() // called after each message; optional
}

func (s *sent) SendMsg(m any) error {
	s.messages = append(s.messages, m.(*encoded))
	if s.sent != nil {
		s.sent()
	}
	return nil
}

// watched is a watch stream whose store is the fake in fixture_test.go (type history).
type watched struct {
	*history
	ws     watchStream
	sent   *sent
	events []*watch.Event
}

func watchHistory(h *history) *watched {
	hub := watch.NewHub(watch.Options{})
	hub.Attach(h)
	w := &watched{history: h, sent: &sent{}}
	w.ws = watchStream{Server: h.cluster(), grpc: w.sent, watches: hub.NewStream()}
	for _, e := range h.events {
		w.events = append(w.events, &watch.Event{Event: e})
	}
	return w
}

// response returns a random response and its expected message.
func (w *watched) response() (*watch.Response, *pb.WatchResponse) {
	r := &watch.Response{ID: w.Int64N(300) - 1, Revision: w.Int64N(1 << w.IntN(63)), PrevKV: w.IntN(2) == 0, Fragment: w.IntN(2) == 0}
	switch w.IntN(6) {
	case 0:
		r.Created = true
	case 1:
		r.Created, r.Canceled, r.Reason = true, true, string(make([]byte, w.IntN(300)))
	case 2:
		r.Canceled, r.Compact = true, w.Int64N(1000)
	}
	want := &pb.WatchResponse{
		Header: header(w.ws.Server, r.Revision), WatchId: r.ID, Created: r.Created,
		Canceled: r.Canceled, CancelReason: r.Reason, CompactRevision: r.Compact,
	}
	from := w.IntN(len(w.events))
	to := min(len(w.events), from+w.IntN(20))
	r.Events = w.events[from:to]
	for _, e := range w.wantEvents[from:to] {
		e := &mvccpb.Event{Type: e.Type, Kv: e.Kv, PrevKv: e.PrevKv}
		if !r.PrevKV {
			e.PrevKv = nil
		}
		want.Events = append(want.Events, e)
	}
	return r, want
}

// sendResponse sends r with a message size limit, and returns the messages.
func (w *watched) sendResponse(r *watch.Response, limit int) []*encoded {
	w.t.Helper()
	w.sent.messages = nil
	w.ws.maxMessage = limit
	if err := w.ws.sendResponse(w.t.Context(), r); err != nil {
		w.t.Fatal(err)
	}
	return w.sent.messages
}

// fragmented splits a message as etcd does. Each fragment gets at least one event. More events are added as long as the
// fragment stays below the size limit.
func fragmented(m *pb.WatchResponse, limit int) (parts []*pb.WatchResponse) {
	events := m.Events
	for {
		part := proto.CloneOf(m)
		part.Fragment, part.Events = true, nil
		for len(events) > 0 {
			part.Events = append(part.Events, events[0])
			if len(part.Events) > 1 && proto.Size(part) >= limit {
				part.Events = part.Events[:len(part.Events)-1]
				break
			}
			events = events[1:]
		}
		parts = append(parts, part)
		if len(events) == 0 {
			part.Fragment = false
			return parts
		}
	}
}

// Watch responses must equal protobuf's encoding: with and without prev_kv, with cached events, and in fragments.
func TestWatchEncoding(t *testing.T) {
	most := 0
	for seed := range uint64(25) {
		h := newHistory(t, seed)
		h.fill(60)
		if len(h.wantEvents) != len(h.events) {
			t.Fatalf("got %d events, want %d", len(h.events), len(h.wantEvents))
		}
		w := watchHistory(h)
		for range 40 {
			r, want := w.response()
			limit := 1 + h.IntN(proto.Size(want)+200)
			got, parts := w.sendResponse(r, limit), []*pb.WatchResponse{want}
			if r.Fragment {
				parts = fragmented(want, limit)
			}
			if len(got) != len(parts) {
				t.Fatalf("seed %d: %d messages, want %d", seed, len(got), len(parts))
			}
			for i := range got {
				checkEncoded(t, got[i], parts[i])
			}
			most = max(most, len(got))
		}
	}
	if most < 5 {
		t.Errorf("no more than %d fragments", most)
	}
}

// Two events share a fragment only if that fragment is at least one byte smaller than the limit.
func TestFragmentsAtTheLimit(t *testing.T) {
	h := newHistory(t, 1)
	for range 3 {
		h.put("k", h.bytes(1000), 0)
	}
	w := watchHistory(h)
	r := &watch.Response{ID: 5, Revision: 4, Fragment: true, Events: w.events}
	want := &pb.WatchResponse{Header: header(w.ws.Server, 4), WatchId: 5}
	for _, e := range h.wantEvents {
		want.Events = append(want.Events, &mvccpb.Event{Kv: e.Kv})
	}
	two := proto.CloneOf(want)
	two.Fragment, two.Events = true, two.Events[:2]
	for limit := proto.Size(two) - 3; limit < proto.Size(two)+4; limit++ {
		messages := w.sendResponse(r, limit)
		if parts := fragmented(want, limit); len(messages) != len(parts) {
			t.Errorf("limit %d: %d messages, want %d", limit, len(messages), len(parts))
		}
		fits := proto.Size(two) < limit
		if got := len(messages) == 2; got != fits {
			t.Errorf("limit %d: %d messages, two events take %d", limit, len(messages), proto.Size(two))
		}
	}
}

// Watch 1 needs a prev_kv that was deleted from the log. That watch gets no events, and is canceled as compacted. Watch 2, on the same
// stream, continues, and the progress response comes last.
func TestWatchCanceledIfPrevKVIsScrubbed(t *testing.T) {
	h := newHistory(t, 1)
	h.put("a", []byte("1"), 0)
	h.put("b", []byte("1"), 0)
	w := watchHistory(h)
	hub, s := watch.NewHub(watch.Options{}), w.ws.Server
	hub.Attach(h)
	w.ws.watches = hub.NewStream()
	w.ws.watches.Watch(watch.Request{ID: 1, Range: mvcc.NewRange([]byte("a"), nil), PrevKV: true})
	w.ws.watches.Watch(watch.Request{ID: 2, Range: mvcc.NewRange([]byte("b"), nil)})
	h.events = nil
	h.put("a", []byte("2"), 0)
	h.put("a", []byte("3"), 0)
	h.put("b", []byte("2"), 0)
	hub.Publish(h.ix, h.events)
	h.do(&pb.CompactionRequest{Revision: 6})
	h.scrubbed = true
	w.ws.watches.RequestProgress()
	want := []*pb.WatchResponse{
		{Header: header(s, 3), WatchId: 1, Created: true},
		{Header: header(s, 3), WatchId: 2, Created: true},
		{Header: header(s, 6), WatchId: 2, Events: []*mvccpb.Event{{Kv: h.live["b"]}}},
		{Header: header(s, 0), WatchId: 1, Canceled: true, CompactRevision: 6},
		{Header: header(s, 6), WatchId: watch.NoID},
	}
	ctx, cancel := context.WithCancel(t.Context())
	w.sent.sent = func() {
		if len(w.sent.messages) == len(want) {
			cancel()
		}
	}
	if err := w.ws.send(ctx); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	for i, m := range w.sent.messages {
		checkEncoded(t, m, want[i])
	}
}

// Streams that begin at any time come to notify together, and no pause differs from the interval by more than a tenth.
func TestProgressOfAllStreamsComesTogether(t *testing.T) {
	const interval, lateTimer = 5 * time.Second, time.Millisecond
	for begin := time.Duration(0); begin < 2*interval; begin += 37 * time.Millisecond {
		age := begin
		for range 11 {
			pause := progressPause(interval, age)
			if (pause - interval).Abs() > interval/10 {
				t.Fatalf("at the age %v, the pause is %v", age, pause)
			}
			age += pause + lateTimer
		}
		if age%interval != lateTimer {
			t.Fatalf("a stream from %v still notifies at %v", begin, age)
		}
	}
}
