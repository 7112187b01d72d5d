package script

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// settleTimeout is how long events may take to arrive before they count as lost.
const settleTimeout = 5 * time.Second

// progressRetry is the interval between progress requests. etcd ignores them while a watch of the stream is catching up.
const progressRetry = 50 * time.Millisecond

// watchState holds a player's watches. mu guards the received data. Only the player's goroutine uses the rest.
type watchState struct {
	// auditor is a watch of all keys, on its own stream.
	// The player uses the auditor's events to determine which events the other watches must receive.
	auditor *watch
	streams map[string]*stream
	watches []*watch
	byName  map[string]*watch

	mu      sync.Mutex
	changed chan struct{} // closed and replaced whenever a stream received something
}

// open discards all watches and creates ws.auditor. The auditor watches all keys from the given revision, or only new events if start is 0.
func (ws *watchState) open(p *Player, start int64) error {
	ws.streams, ws.byName, ws.watches = map[string]*stream{}, map[string]*watch{}, nil
	ws.changed = make(chan struct{})
	return ws.audit(p, start)
}

// audit replaces ws.auditor with a new watch of all keys from revision start. The new watch inherits the old one's events.
func (ws *watchState) audit(p *Player, start int64) error {
	var seen []*mvccpb.Event
	if ws.auditor != nil {
		seen = ws.auditor.events
	}
	s, err := ws.openStream(p, auditor, "everything")
	if err != nil {
		return err
	}
	ws.auditor = &watch{name: "auditor", stream: s, request: &pb.WatchCreateRequest{
		Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: start,
	}, events: seen}
	if err := ws.create(ws.auditor); err != nil {
		return fmt.Errorf("script: watch of everything: %w", err)
	}
	created := ws.auditor.created
	if created == nil || created.Canceled || created.Header == nil {
		return fmt.Errorf("script: the watch of everything was not created: %v", created)
	}
	ws.auditor.last = max(start-1, 1)
	if start == 0 {
		ws.auditor.last = created.Header.Revision
	}
	return nil
}

// close ends a stream and waits until nothing more comes from it.
func (ws *watchState) close(s *stream) {
	s.cancel()
	<-s.ended
	delete(ws.streams, s.name)
}

func (ws *watchState) closeAll() {
	for _, s := range ws.streams {
		ws.close(s)
	}
	ws.streams, ws.byName, ws.watches = nil, nil, nil
}

// await waits up to timeout for condition() to return true, and reports the last result. condition() is called with mu held.
func (ws *watchState) await(timeout time.Duration, condition func() bool) bool {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	for {
		ws.mu.Lock()
		ok, changed := condition(), ws.changed
		ws.mu.Unlock()
		if ok {
			return true
		}
		select {
		case <-changed:
		case <-timer.C:
			return false
		}
	}
}

// create sends a watch's request and waits for the answer to it.
func (ws *watchState) create(w *watch) error {
	ws.mu.Lock()
	w.stream.creating = append(w.stream.creating, w)
	ws.mu.Unlock()
	err := w.stream.client.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: w.request}})
	if err != nil {
		return err
	}
	ws.await(settleTimeout, func() bool { return w.created != nil || w.stream.err != nil })
	return nil
}

// settle waits until every watch has its expected events. It returns a BREACH line for each watch that times out.
// Later calls skip such a watch.
func (ws *watchState) settle(_ context.Context, p *Player) string {
	var late strings.Builder
	timeout := settleTimeout
	if !ws.auditor.gaveUp && !ws.await(timeout, func() bool {
		return ws.auditor.last >= p.revision || ws.auditor.stream.err != nil
	}) {
		ws.auditor.gaveUp = true
		fmt.Fprintf(&late, "BREACH: no event of revision %d came to a watch of everything, the last was %d\n",
			p.revision, ws.lastRevision())
	}
	for _, w := range ws.watches {
		if w.gaveUp || ws.await(timeout, func() bool { return w.settled(ws.auditor) }) {
			continue
		}
		w.gaveUp = true
		fmt.Fprintf(&late, "BREACH: %s got %d events of %d that are due\n", w.name, len(w.events), w.due)
	}
	return late.String()
}

// catchUp waits for watches that are still reading past revisions, so that a compaction will not cancel them.
//
// Waiting for events is not enough, because a watch may have no events. So catchUp also waits for a progress response on the
// watch's stream.
//
// etcd does not answer progress requests on some streams (see Player.progressIsDue). In that case catchUp creates an extra watch and
// waits for its first event. etcd sends this event only after the earlier watches have caught up.
func (ws *watchState) catchUp(ctx context.Context, p *Player) string {
	late := ws.settle(ctx, p)
	barrier := false
	for _, s := range ws.streams {
		behind := slices.ContainsFunc(ws.watches, func(w *watch) bool {
			return w.stream == s && !w.dropped && w.request.StartRevision > 0 && !w.caughtUp
		})
		if !behind {
			continue
		}
		if due, defined := p.progressIsDue(s); due && defined {
			if !ws.askProgress(p, s) {
				late += "BREACH: progress was not answered\n"
			}
		} else {
			barrier = true
		}
	}
	if barrier && p.revision > 1 {
		late += ws.barrier(p)
	}
	for _, w := range ws.watches {
		w.caughtUp = w.caughtUp || w.request.StartRevision <= p.revision
	}
	return late
}

func (ws *watchState) barrier(p *Player) string {
	s, err := ws.openStream(p, auditor, "barrier")
	if err != nil {
		return errorText(err)
	}
	w := &watch{name: "barrier", stream: s, request: &pb.WatchCreateRequest{
		Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: p.revision,
	}}
	if err := ws.create(w); err != nil {
		return errorText(err)
	}
	late := ""
	if !ws.await(settleTimeout, func() bool { return len(w.events) > 0 || w.canceled || s.err != nil }) {
		late = fmt.Sprintf("BREACH: a watch of everything from %d on got nothing\n", p.revision)
	}
	ws.close(s)
	return late
}

// askProgress sends progress requests until a response has the newest revision. It reports whether such a response came in time.
func (ws *watchState) askProgress(p *Player, s *stream) bool {
	ws.mu.Lock()
	s.progress = 0 // an earlier response says nothing about the watches that were created since
	ws.mu.Unlock()
	for deadline := time.Now().Add(settleTimeout); time.Now().Before(deadline); {
		ws.mu.Lock()
		s.unanswered++
		ws.mu.Unlock()
		if err := s.client.Send(progressRequest()); err != nil {
			return false
		}
		if ws.await(progressRetry, func() bool { return s.progress >= p.revision || s.err != nil }) {
			ws.mu.Lock()
			defer ws.mu.Unlock()
			return s.err == nil
		}
	}
	return false
}

// askInVain sends a progress request that the server must ignore, and waits until the server has read it. Otherwise a later write could
// overtake the request, and make an answer due. A server reads a stream in order, so its refusal of an empty range is the proof.
func (ws *watchState) askInVain(s *stream) error {
	if err := s.client.Send(progressRequest()); err != nil {
		return err
	}
	empty := &watch{stream: s, request: &pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a")}}
	if err := ws.create(empty); err != nil {
		return err
	}
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if s.err == nil && !empty.created.GetCanceled() {
		s.breach("no refusal of an empty range after a progress request")
	}
	return s.err
}

func progressRequest() *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
}

// stream is one Watch RPC.
type stream struct {
	name     string
	client   pb.Watch_WatchClient
	cancel   context.CancelFunc
	ended    chan struct{}
	byID     map[int64]*watch
	creating []*watch
	// progress is the highest revision in a progress response for the whole stream, since watchState.askProgress has last begun.
	// unanswered counts the requests of that method which have no response. Any other progress response is a violation.
	progress   int64
	unanswered int
	breaches   []string
	err        error
}

// openStream returns the user's stream with this name, and opens it if needed.
func (ws *watchState) openStream(p *Player, user, name string) (*stream, error) {
	name = streamName(user, name)
	if s, ok := ws.streams[name]; ok {
		return s, nil
	}
	ctx, cancel := context.WithCancel(p.withToken(context.Background(), user))
	client, err := pb.NewWatchClient(p.server.Conn()).Watch(ctx)
	if err != nil {
		cancel()
		return nil, fmt.Errorf("script: watch stream: %w", err)
	}
	s := &stream{name: name, client: client, cancel: cancel, ended: make(chan struct{}), byID: map[int64]*watch{}}
	ws.streams[name] = s
	go ws.receive(s)
	return s, nil
}

// receive handles a stream's responses until the stream breaks.
func (ws *watchState) receive(s *stream) {
	defer close(s.ended)
	for {
		resp, err := s.client.Recv()
		ws.mu.Lock()
		if err != nil {
			s.err = err
		} else {
			s.handle(resp)
		}
		close(ws.changed)
		ws.changed = make(chan struct{})
		ws.mu.Unlock()
		if err != nil {
			return
		}
	}
}

func (s *stream) breach(format string, args ...any) {
	s.breaches = append(s.breaches, fmt.Sprintf(format, args...))
}

// handle passes a response to its watch.
func (s *stream) handle(resp *pb.WatchResponse) {
	if resp.Created {
		if len(s.creating) == 0 {
			s.breach("created without a request: %v", resp)
			return
		}
		w := s.creating[0]
		s.creating = s.creating[1:]
		w.created = resp
		if !resp.Canceled {
			s.byID[resp.WatchId] = w
		}
		if len(resp.Events) > 0 {
			s.breach("events in the answer that a watch is created")
		}
		return
	}
	w := s.byID[resp.WatchId]
	switch {
	case w == nil && resp.WatchId == -1 && len(resp.Events) == 0 && !resp.Canceled:
		s.handleProgress(resp)
	case w == nil:
		s.breach("response for the unknown watch id %d with %d events", resp.WatchId, len(resp.Events))
	case resp.Canceled:
		w.canceled = true
		w.log = append(w.log, entry{control: resp})
	case len(resp.Events) == 0:
		w.progress = max(w.progress, resp.Header.GetRevision())
	default:
		w.handle(resp)
	}
}

func (s *stream) handleProgress(resp *pb.WatchResponse) {
	if s.unanswered == 0 {
		s.breach("an answer about progress at revision %d that was not due", resp.Header.GetRevision())
	}
	s.unanswered = max(s.unanswered-1, 0)
	s.progress = max(s.progress, resp.Header.GetRevision())
	for _, w := range s.byID { // the progress applies only to the watches that exist now
		w.progress = max(w.progress, resp.Header.GetRevision())
	}
}

// entry is an item in a watch's log: an event, a response without events, or a violated guarantee (a breach).
type entry struct {
	event   *mvccpb.Event
	control *pb.WatchResponse
	breach  string
}

// watch is one watch of a script.
type watch struct {
	name    string
	stream  *stream
	request *pb.WatchCreateRequest
	// compacted means that the watch starts below the compact revision, so the server must cancel it.
	// dropped means that the client has cancelled the watch.
	compacted, dropped bool
	gaveUp, caughtUp   bool
	// due is the number of events that this watch must receive.
	// audited is how many of the auditor's events watch.settled has examined so far to compute w.due.
	due, audited int

	created    *pb.WatchResponse
	canceled   bool
	events     []*mvccpb.Event
	log        []entry // entries not yet printed
	last       int64   // mod_revision of the last event
	progress   int64
	unfinished bool // the last response was a fragment with more to come
	fragments  int
	largest    int
}

// lastRevision returns the revision of the latest event that ws.auditor has received.
func (ws *watchState) lastRevision() int64 {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	return ws.auditor.last
}

// from returns the first revision whose events the watch must get.
func (w *watch) from() int64 {
	if w.request.StartRevision > 0 {
		return w.request.StartRevision
	}
	return w.created.GetHeader().GetRevision() + 1
}

// settled reports whether w has received all expected events. The auditor argument is the watch of all keys,
// whose events determine what w must receive.
func (w *watch) settled(auditor *watch) bool {
	if w.created == nil || w.created.Canceled || w.canceled || w.dropped || w.stream.err != nil {
		return true
	}
	if w.compacted {
		return false
	}
	for ; w.audited < len(auditor.events); w.audited++ {
		if w.wants(auditor.events[w.audited]) {
			w.due++
		}
	}
	return len(w.events) >= w.due
}

func (w *watch) wants(e *mvccpb.Event) bool {
	for _, f := range w.request.Filters {
		if f == pb.WatchCreateRequest_NOPUT && e.Type == mvccpb.Event_PUT ||
			f == pb.WatchCreateRequest_NODELETE && e.Type == mvccpb.Event_DELETE {
			return false
		}
	}
	key := w.request.Key
	if len(key) == 0 {
		key = []byte{0}
	}
	return e.Kv.ModRevision >= w.from() && inRange(e.Kv.Key, key, w.request.RangeEnd)
}
