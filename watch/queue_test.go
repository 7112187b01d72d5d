package watch

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestAdmitBlocksAClientThatDoesNotRead(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		_, h := newScriptedHub(Options{})
		s := h.NewStream()
		fill := func() {
			for range maxAnswers {
				assert.OK(t, s.Admit(t.Context()))
				s.Refuse("no")
			}
		}
		fill()
		gone, cancel := context.WithCancel(t.Context())
		cancel()
		assert.Equal(t, s.Admit(gone), context.Canceled)

		admitted := make(chan error, 1)
		go func() { admitted <- s.Admit(t.Context()) }()
		synctest.Wait()
		assert.Equal(t, len(admitted), 0)
		assert.Equal(t, len(next(t, s)), maxAnswers)
		assert.OK(t, <-admitted)

		_, err := s.Next(gone)
		assert.Equal(t, err, context.Canceled)
		fill()
		s.Close()
		assert.OK(t, s.Admit(t.Context()))
		_, err = s.Next(t.Context())
		assert.Equal(t, errors.Is(err, ErrClosed), true)
	})
}

// A response ends at the first revision after its limit, and never within a revision.
func TestLargeResponsesAreSplit(t *testing.T) {
	store, h := newScriptedHub(Options{})
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{Range: mvcc.Everything})
	next(t, s)
	exactly := &pb.PutRequest{Key: []byte("a"), Value: make([]byte, responseBytes-1)}
	store.do(t, h, exactly, put("b"), put("c"), exactly, &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("z")})
	var got []string
	for _, r := range next(t, s) {
		got = append(got, fmt.Sprint(len(r.Events), "@", r.Revision))
	}
	assert.Equal(t, fmt.Sprint(got), "[2@3 2@5 3@6]")
}

// Previous values count towards the size of a response. A large revision is alone in its response, and only a part of it is encoded
// at a time.
func TestLargeRevisionHasParts(t *testing.T) {
	const keys, size = 20, largeBytes / 16
	store, h := newScriptedHub(Options{})
	for i := range keys {
		store.do(t, h, &pb.PutRequest{Key: []byte{'k', byte(i)}, Value: make([]byte, size)})
	}
	s := h.NewStream()
	defer s.Close()
	s.Watch(Request{Range: mvcc.Everything, PrevKV: true})
	next(t, s)
	store.do(t, h, put("a"), &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}, put("b"))
	responses := next(t, s)
	var got []string
	for _, r := range responses {
		got = append(got, fmt.Sprint(len(r.Events), "/", r.Large))
	}
	assert.Equal(t, fmt.Sprint(got), "[1/false 20/true 1/false]")
	sent := 0
	for part, more := range responses[1].Parts() {
		encoded, err := s.Encode(t.Context(), part)
		assert.OK(t, err)
		sent += len(encoded)
		assert.Equal(t, more, sent < keys)
		held := 0
		for _, e := range responses[1].Events {
			if e.prev.Load() != nil {
				held++
			}
		}
		assert.Equal(t, held, 1)
	}
	assert.Equal(t, sent, keys)
}

func TestIntactPartEndsBeforeTheDamagedRevision(t *testing.T) {
	var events []*Event
	for i, main := range []int64{2, 3, 3, 4} {
		events = append(events, new(Event))
		events[i].Event = &mvcc.Event{Version: mvcc.Version{Main: main, Position: int64(i + 1)}}
	}
	for _, c := range []struct {
		damaged []int64
		intact  int
		bad     *Event
	}{{nil, 4, nil}, {[]int64{9}, 4, nil}, {[]int64{3, 4}, 1, events[2]}, {[]int64{1}, 0, events[0]}} {
		intact, bad := (&part{damaged: c.damaged}).intactPart(events)
		assert.Equal(t, len(intact), c.intact)
		assert.Equal(t, bad, c.bad)
	}
}

// A stream is full once it holds Options.StreamBytes. Its next events, new or past, are queued when the client has read.
func TestFullStreamWaitsForItsClient(t *testing.T) {
	for want, more := range map[string]func(*scriptedStore, *Stream){
		"1: events 3": func(store *scriptedStore, s *Stream) { store.do(t, s.hub, put("a")) },
		"2: events 2": func(_ *scriptedStore, s *Stream) { s.Watch(Request{ID: 2, Range: mvcc.Everything, Start: 2}) },
	} {
		simtime.Test(t, func(t *testing.T) {
			store, h := newScriptedHub(Options{RecentBytes: 1, StreamBytes: putCost})
			s := h.NewStream()
			s.Watch(Request{ID: 1, Range: mvcc.Everything})
			store.do(t, h, put("a"))
			more(store, s)
			if group := h.pick(); len(group) > 0 {
				t.Fatal("the log is read for a full stream")
			}
			go h.Run(t.Context())
			synctest.Wait()
			assert.Equal(t, h.Pending(), 1)
			next(t, s)
			assert.Equal(t, summary(next(t, s)), want)
		})
	}
}

func TestNextWaitsForAResponse(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		_, h := newScriptedHub(Options{})
		s := h.NewStream()
		s.Notify() // wakes Next, although no watcher needs a notification
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := s.Next(ctx)
		assert.Equal(t, err, context.DeadlineExceeded)
	})
}
