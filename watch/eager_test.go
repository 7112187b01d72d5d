package watch

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// eagerRig is a running hub in simulated time.
type eagerRig struct {
	t     *testing.T
	store *scriptedStore
	hub   *Hub
}

func withEagerRig(t *testing.T, test func(*testing.T, *eagerRig)) {
	simtime.Test(t, func(t *testing.T) {
		store, h := newScriptedHub(Options{})
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go func() { _ = h.Run(ctx) }()
		test(t, &eagerRig{t, store, h})
	})
}

// asker opens a stream that has asked for progress, and has read the answer. Its watchers want notifications, and watch the key "a".
func (r *eagerRig) asker(watchers int) *Stream {
	s := r.hub.NewStream()
	r.t.Cleanup(s.Close)
	for id := range int64(watchers) {
		s.Watch(Request{ID: id + 1, Range: mvcc.NewRange([]byte("a"), nil), Progress: true})
	}
	askOften(s)
	r.sent(s)
	return s
}

// askOften asks as many times as it takes to get no pause between notifications.
func askOften(s *Stream) {
	for range 3 {
		s.RequestProgress()
	}
}

func (r *eagerRig) put(key string) { r.store.do(r.t, r.hub, put(key)) }

// sent returns what Next would return at this moment.
func (r *eagerRig) sent(s *Stream) []Response {
	synctest.Wait()
	select {
	case <-s.ready:
	default:
		return nil
	}
	responses, err := s.poll()
	assert.OK(r.t, err)
	return responses
}

func TestEagerProgressFollowsARequest(t *testing.T) {
	withEagerRig(t, func(t *testing.T, r *eagerRig) {
		s := r.hub.NewStream()
		defer s.Close()
		s.Watch(Request{ID: 1, Range: mvcc.NewRange([]byte("a"), nil), Progress: true})
		s.Watch(Request{ID: 2, Range: mvcc.NewRange([]byte("b"), nil)})
		r.sent(s)
		for _, step := range []struct {
			what string
			do   func()
			want string
		}{
			{"a commit before any request", func() { r.put("x") }, ""},
			{"requests", func() { askOften(s) }, "-1: progress 2"},
			{"a commit", func() { r.put("x") }, "1: progress 3"},
			{"an event of the watcher itself", func() { r.put("a") }, "1: events 4"},
			{"an event of the other watcher", func() { r.put("b") }, "2: events 5, 1: progress 5"},
			{"the periodic notification meanwhile", func() { r.put("a"); r.sent(s); r.put("x"); s.Notify() }, "1: progress 7"},
			{"the last eager moment", func() { time.Sleep(eagerFor); r.put("x") }, "1: progress 8"},
			{"a later commit", func() { time.Sleep(time.Nanosecond); r.put("x") }, ""},
		} {
			step.do()
			if got := summary(r.sent(s)); got != step.want {
				t.Errorf("%s: got %q, want %q", step.what, got, step.want)
			}
		}
		assert.Equal(t, r.hub.eager.idle.Len(), 0)
		s.Close()
		s.RequestProgress() // the receiving goroutine can outlive its stream
		assert.Equal(t, r.hub.eager.idle.Len(), 0)
	})
}

func TestStreamThatAsksRarelyGetsFewNotifications(t *testing.T) {
	for _, test := range []struct {
		askEvery time.Duration
		want     int
	}{{askedOften, 11}, {200 * time.Millisecond, 9}, {time.Second, 2}} {
		withEagerRig(t, func(t *testing.T, r *eagerRig) {
			s := r.asker(1)
			for range 2 {
				time.Sleep(test.askEvery)
				s.RequestProgress()
				r.sent(s)
			}
			var got []Response
			for ms := range 200 {
				if ms%10 == 5 && ms < 110 {
					r.put("x")
				}
				got = append(got, r.sent(s)...)
				time.Sleep(time.Millisecond)
			}
			if len(got) != test.want || got[len(got)-1].Revision != r.store.ix.Rev {
				t.Errorf("with a request every %v: got %s, want %d, up to the last commit", test.askEvery, summary(got), test.want)
			}
		})
	}
}

// Kubernetes' own test of consistent lists expects that the cache stays at the revision of a first request for a moment.
func TestFirstRequestBeginsWithAPause(t *testing.T) {
	withEagerRig(t, func(t *testing.T, r *eagerRig) {
		s := r.hub.NewStream()
		defer s.Close()
		s.Watch(Request{ID: 1, Range: mvcc.NewRange([]byte("a"), nil), Progress: true})
		s.RequestProgress()
		r.sent(s)
		r.put("x")
		time.Sleep(longestPause - time.Nanosecond)
		assert.Equal(t, summary(r.sent(s)), "")
		time.Sleep(time.Nanosecond)
		assert.Equal(t, summary(r.sent(s)), "1: progress 2")
	})
}

// Paused streams wait outside the list that each commit walks. Each is served at the end of its own pause, which a request moves.
func TestPausesEndInTheirOrder(t *testing.T) {
	withEagerRig(t, func(t *testing.T, r *eagerRig) {
		var streams []*Stream
		for range 5 {
			s := r.hub.NewStream()
			defer s.Close()
			s.Watch(Request{ID: 1, Range: mvcc.NewRange([]byte("a"), nil), Progress: true})
			s.RequestProgress()
			r.sent(s)
			streams = append(streams, s)
			time.Sleep(time.Millisecond)
		}
		r.put("x")
		assert.Equal(t, r.hub.eager.turns.Len(), 0)
		streams[1].Close()
		streams[4].Watch(Request{ID: 2, Range: mvcc.NewRange([]byte("a"), nil), Start: 100})
		streams[4].RequestProgress() // this halves its pause, and gets no answer
		r.sent(streams[4])
		var got []string
		for ms := 5; ms < 100; ms++ {
			for _, i := range []int{0, 2, 3, 4} {
				if sent := r.sent(streams[i]); len(sent) > 0 {
					got = append(got, fmt.Sprintf("stream %d at %d ms", i, ms))
					assert.Equal(t, summary(sent), "1: progress 2")
				}
			}
			time.Sleep(time.Millisecond)
		}
		assert.Equal(t, strings.Join(got, ", "), "stream 4 at 33 ms, stream 0 at 55 ms, stream 2 at 57 ms, stream 3 at 58 ms")
	})
}

// A member that is behind ignores the request of a watch that begins at the next revision. kube-apiserver waits for that revision.
func TestIgnoredRequestMakesAStreamEager(t *testing.T) {
	withEagerRig(t, func(t *testing.T, r *eagerRig) {
		s := r.hub.NewStream()
		defer s.Close()
		s.Watch(Request{ID: 1, Range: mvcc.NewRange([]byte("a"), nil), Start: 3, Progress: true})
		askOften(s)
		r.put("x")
		assert.Equal(t, summary(r.sent(s)), "1: created")
		r.put("x")
		assert.Equal(t, summary(r.sent(s)), "1: progress 3")
	})
}

func TestEagerProgressIsBoundedAndKeepsTheLast(t *testing.T) {
	for _, size := range []struct{ streams, watchers int }{{1, 1}, {30, 1}, {500, 1}, {3, 300}} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			withEagerRig(t, func(t *testing.T, r *eagerRig) {
				reached := map[*Stream]map[int64]int64{}
				for range size.streams {
					reached[r.asker(size.watchers)] = map[int64]int64{}
				}
				began, messages := time.Now(), 0
				for step := range 3000 {
					if time.Since(began) < eagerFor {
						r.put("x")
						time.Sleep(eagerSpacing / 4)
					} else {
						time.Sleep(eagerSpacing)
					}
					for s, revisions := range reached {
						for _, response := range r.sent(s) {
							revisions[response.ID] = response.Revision
							messages++
						}
					}
					if most := 2*eagerBurst + int(time.Since(began)/eagerSpacing); messages > most {
						t.Fatalf("%d notifications after %d steps, want at most %d", messages, step, most)
					}
				}
				for _, revisions := range reached {
					for id := range int64(size.watchers) {
						assert.Equal(t, revisions[id+1], r.store.ix.Rev)
					}
				}
			})
		})
	}
}

func TestOtherStreamsDelayEagerProgressLittle(t *testing.T) {
	for name, noise := range map[string]func(*eagerRig){
		"many watchers": func(r *eagerRig) {
			r.asker(5000)
			r.put("x")
		},
		"many watchers that want no notification": func(r *eagerRig) {
			s := r.asker(1)
			for range 50_000 {
				s.Watch(Request{Range: mvcc.NewRange([]byte("a"), nil)})
			}
			r.put("x")
		},
		"many watchers that need no notification": func(r *eagerRig) {
			s := r.asker(1)
			for range 50_000 {
				s.Watch(Request{Range: mvcc.NewRange([]byte("a"), nil), Start: 100, Progress: true})
			}
			r.put("x")
		},
		"closed streams": func(r *eagerRig) {
			var streams []*Stream
			for range 5000 {
				streams = append(streams, r.asker(1))
			}
			r.put("x")
			for _, s := range streams {
				s.Close()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withEagerRig(t, func(t *testing.T, r *eagerRig) {
				noise(r)
				s := r.asker(1)
				r.put("x")
				time.Sleep(2 * eagerBurst * eagerSpacing)
				assert.Equal(t, summary(r.sent(s)), "1: progress 3")
			})
		})
	}
}
