package cutover

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	spb "github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

// fake is a standby of three servers. The client knows only the first, and the second is in charge.
type fake struct {
	mu      sync.Mutex
	servers [3]*fakeServer
	opts    Options
	stop    context.CancelFunc // interrupts the run

	phase    spb.Phase
	inCharge int
	trouble  string
	lookupMs int64
	// The source has seen the writes and streams. Each survey takes the next element of streams, and the last one stays.
	writes               []int64
	streams              []int64
	obstacles, uncounted []string
	settings             []*spb.Settings
	proof                func(context.Context) error // called without the lock
	cutover              func() error

	windows  []time.Duration
	proofs   int
	requests []*spb.CutoverRequest
}

type fakeServer struct {
	spb.UnimplementedStandbyServer
	usagepb.UnimplementedUsageServer
	*fake
	id            int
	down, learner bool
	flagless      bool
	reaches       bool // the source, in spite of fake.trouble
	started       time.Time
	passed        *spb.PassedResponse
	own           *spb.Settings
	// The next fields go into the overview. backup is the state of that promise, and a server that hangs gives no evidence.
	conditions []condition.Condition
	disk       *usagepb.Disk
	backup     condition.State
	hangs      bool
}

var errDown = status.Error(codes.Unavailable, "it is down")

func address(id int) string { return fmt.Sprintf("127.0.0.1:%d", 1000+id) }

func newFake(t *testing.T) *fake {
	f := &fake{phase: spb.Phase_PHASE_FOLLOWING, inCharge: 1, streams: []int64{0}, settings: []*spb.Settings{usual(), usual()}}
	for id := range f.servers {
		s := &fakeServer{fake: f, id: id, started: time.Now().Add(-time.Hour), passed: new(spb.PassedResponse), own: usual(), backup: condition.Kept}
		f.servers[id] = s
		server := grpc.NewServer(grpc.UnaryInterceptor(s.intercept))
		spb.RegisterStandbyServer(server, s)
		usagepb.RegisterUsageServer(server, s)
		l := bubble.Listen(t, address(id))
		go func() { _ = server.Serve(l) }()
		t.Cleanup(server.Stop)
	}
	o := etcdclient.Options{Endpoints: address(0), Plain: true, DialTimeout: time.Second, CommandTimeout: 5 * time.Second, Machine: bubble.Machine(t)}
	f.opts.Dialer, _ = etcdclient.NewDialer(o) // it has no files to read
	return f
}

func (f *fake) change(do func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	do()
}

func (s *fakeServer) intercept(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch req.(type) {
	case *spb.SurveyRequest, *spb.ProveRequest, *spb.CutoverRequest:
		if s.id != s.inCharge {
			return nil, status.Error(codes.Unavailable, "not in charge")
		}
	}
	if s.down {
		return nil, errDown
	}
	return handle(ctx, req)
}

func (s *fakeServer) Overview(_ context.Context, r *usagepb.OverviewRequest) (*usagepb.OverviewResponse, error) {
	resp := &usagepb.OverviewResponse{Responder: &usagepb.Responder{MemberId: uint64(s.id + 1), Name: fmt.Sprint("s", s.id)}}
	resp.HasConditions, resp.Conditions, resp.Disk = true, health.Messages(s.conditions), s.disk
	if r.ProveMs > 0 && s.hangs {
		return nil, status.Error(codes.DeadlineExceeded, "it hangs")
	}
	if r.ProveMs > 0 {
		resp.Promises = []*usagepb.Promise{{Name: string(condition.Restore), State: string(s.backup), Text: "the share hangs"}}
	}
	for id, other := range s.servers {
		resp.Servers = append(resp.Servers, &usagepb.Server{
			MemberId: uint64(id + 1), Name: fmt.Sprint("s", id), ClientUrls: []string{"http://" + address(id)}, Learner: other.learner,
		})
	}
	return resp, nil
}

func (s *fakeServer) State(context.Context, *spb.StateRequest) (*spb.StateResponse, error) {
	if s.phase == spb.Phase_PHASE_NONE {
		return new(spb.StateResponse), nil
	}
	resp := &spb.StateResponse{
		Phase: s.phase, InCharge: s.id == s.inCharge, Source: "http://old:2379", Revision: 40, Keys: 7, SourceTrouble: s.trouble,
		SourceRevision: 42, SourceAgeMs: 180_000, UptimeMs: time.Since(s.started).Milliseconds(), Settings: s.own,
	}
	if s.flagless {
		resp.Source = ""
	}
	if s.reaches {
		resp.SourceTrouble = ""
	}
	return resp, nil
}

func (s *fakeServer) Survey(_ context.Context, req *spb.SurveyRequest) (*spb.SurveyResponse, error) {
	if req.AcceptLoss {
		return &spb.SurveyResponse{Obstacles: s.obstacles}, nil
	}
	resp := &spb.SurveyResponse{
		Product: "etcd", Version: "3.6.1", Members: 3, LookupMs: s.lookupMs, Obstacles: s.obstacles, Uncounted: s.uncounted, Streams: s.streams[min(len(s.windows), len(s.streams)-1)],
	}
	if req.Settings {
		resp.Settings = s.settings
	}
	for _, revision := range s.writes {
		resp.Writes = append(resp.Writes, &spb.Write{Revision: revision, Key: fmt.Appendf(nil, "/k%d", revision)})
	}
	s.windows = append(s.windows, milliseconds(req.WindowMs))
	return resp, nil
}

func (s *fakeServer) Passed(context.Context, *spb.PassedRequest) (*spb.PassedResponse, error) {
	return s.passed, nil
}

func (s *fakeServer) Prove(ctx context.Context, _ *spb.ProveRequest) (_ *spb.ProveResponse, err error) {
	s.proofs++
	if s.proof != nil {
		s.mu.Unlock()
		defer s.mu.Lock()
		err = s.proof(ctx)
	}
	return &spb.ProveResponse{Revision: 41, Keys: 7}, err
}

func (s *fakeServer) Cutover(_ context.Context, req *spb.CutoverRequest) (*spb.CutoverResponse, error) {
	s.requests = append(s.requests, req)
	if s.cutover != nil {
		return nil, s.cutover()
	}
	s.phase = spb.Phase_PHASE_OWNER
	return &spb.CutoverResponse{Revision: 43, Leases: 2, PauseUs: 25_040}, nil
}

// later makes the phase change after a while.
func (f *fake) later(d time.Duration, phase spb.Phase) {
	time.AfterFunc(d, func() { f.change(func() { f.phase = phase }) })
}

type scenario struct {
	set  func(*fake)
	want Outcome // "" stands for an error
	// cuts is the number of calls of Cutover.
	cuts int
	// says has parts of the plan, the result or the error. A part that begins with ! must be absent.
	says  []string
	check func(*testing.T, *fake)
}

func play(t *testing.T, all map[string]scenario) {
	for name, c := range all {
		bubble.Run(t, name, func(t *testing.T) {
			f, text := newFake(t), ""
			var ctx context.Context
			ctx, f.stop = context.WithCancel(t.Context())
			f.opts.Confirm = func(plan *Result) (bool, error) {
				text = strings.Join(plan.Plan(), "\n") + "\n"
				return false, nil
			}
			f.change(func() { c.set(f) })
			result, err := Run(ctx, f.opts)
			var got Outcome
			if err != nil {
				text += err.Error()
			} else {
				got, text = result.Outcome, text+result.String()
			}
			f.mu.Lock()
			defer f.mu.Unlock()
			if got != c.want || len(f.requests) != c.cuts {
				t.Errorf("got %q after %d attempts, want %q after %d:\n%s", got, len(f.requests), c.want, c.cuts, text)
			}
			for _, part := range c.says {
				if part, absent := strings.CutPrefix(part, "!"); strings.Contains(text, part) == absent {
					t.Errorf("want %q (absent: %v) in:\n%s", part, absent, text)
				}
			}
			if c.check != nil {
				c.check(t, f)
			}
		})
	}
}

func TestDirectClients(t *testing.T) {
	play(t, map[string]scenario{
		"each write and stream is some server's": {set: func(f *fake) {
			f.writes, f.streams = []int64{1, 2, 3}, []int64{3}
			for i, s := range f.servers {
				s.passed = &spb.PassedResponse{Revisions: []int64{int64(i + 1), 99}, Streams: 1}
			}
		}, want: Owner, cuts: 1, says: []string{"etcd 3.6.1", "No client was seen", "!Not checked for direct clients", "revision 43", "25ms", "Stop the old source at http://old:2379"}},
		"a write": {set: func(f *fake) {
			f.writes, f.servers[2].passed.Revisions = []int64{1, 2}, []int64{2}
		}, want: Refused, says: []string{"1 write went to the source directly", "/k1", "blocks the cutover for 15 seconds", "--ignore-clients"}},
		"unknown outcomes explain writes": {set: func(f *fake) {
			f.writes, f.servers[0].passed.Unknown, f.servers[2].passed.Unknown = []int64{1, 2}, 1, 1
		}, want: Owner, cuts: 1, says: []string{"Not checked for direct clients", "2 writes that may be the standby's"}},
		"more writes than unknown outcomes": {set: func(f *fake) {
			f.writes, f.servers[0].passed.Unknown = []int64{1, 2, 3}, 1
		}, want: Refused, says: []string{"2 writes went"}},
		"a stream that closes": {set: func(f *fake) { f.streams = []int64{2, 1, 1, 0} }, want: Owner, cuts: 1},
		"a stream that stays":  {set: func(f *fake) { f.streams = []int64{3, 1, 2} }, want: Refused, says: []string{"1 watch stream that"}},
		"a member without metrics": {set: func(f *fake) {
			f.uncounted = []string{"m2: no metrics"}
		}, want: Owner, cuts: 1, says: []string{"Not checked for direct clients", "m2: no metrics"}},
		"ignored": {set: func(f *fake) {
			f.writes, f.streams, f.servers[2].down, f.opts.IgnoreClients = []int64{1}, []int64{2}, true, true
		}, want: Owner, cuts: 1, says: []string{"despite this", "/k1", "2 watch streams", "s2 cannot be asked", "!No client was seen"}},
		"an obstacle is never ignored": {set: func(f *fake) {
			f.writes, f.obstacles, f.uncounted, f.opts.IgnoreClients = []int64{1}, []string{"The source has users"}, []string{"m2: no metrics"}, true
		}, want: Refused, says: []string{"The source has users.", "/k1", "m2: no metrics", "once there is no obstacle", "!continues anyway"}},
		"a server is down":  {set: func(f *fake) { f.servers[2].down = true }, want: Refused, says: []string{"s2 cannot be asked: it is down"}},
		"a learner is down": {set: func(f *fake) { f.servers[2].down, f.servers[2].learner = true, true }, want: Owner, cuts: 1},
		"a server has restarted": {set: func(f *fake) {
			f.servers[2].started = time.Now().Add(-5500 * time.Millisecond)
		}, want: Owner, cuts: 1, says: []string{"more than 4 seconds old: the server s2"}, check: func(t *testing.T, f *fake) {
			if got := f.windows[0].Truncate(time.Second); got != 4*time.Second {
				t.Errorf("the window is %v", f.windows[0])
			}
		}},
		"a server has just started": {set: func(f *fake) { f.servers[0].started = time.Now() }, want: Owner, cuts: 1, check: func(t *testing.T, f *fake) {
			if up := time.Since(f.servers[0].started); f.windows[0] != time.Second || up < 2*time.Second {
				t.Errorf("the window is %v after an uptime of %v", f.windows[0], up)
			}
		}},
		"a client comes during the question": {set: func(f *fake) {
			f.opts.Confirm = func(*Result) (bool, error) {
				f.change(func() { f.writes = []int64{5} })
				return true, nil
			}
		}, want: Refused, says: []string{"/k5"}},
		"a client comes during a long proof": {set: func(f *fake) {
			f.proof = func(ctx context.Context) error {
				wait.Sleep(ctx, 10*time.Minute) // far beyond the command timeout
				f.change(func() { f.writes = []int64{5} })
				return ctx.Err()
			}
		}, want: Refused, says: []string{"/k5"}},
	})
}

func TestStepsBeforeTheCutover(t *testing.T) {
	play(t, map[string]scenario{
		"too many leases for the pause": {set: func(f *fake) { f.lookupMs = 4000 }, want: Refused, says: []string{"about 4s", "--max-pause"}},
		"a longer pause for them":       {set: func(f *fake) { f.lookupMs, f.opts.MaxPause = 4000, 5*time.Second }, want: Owner, cuts: 1},
		"only some servers have lost the source": {set: func(f *fake) {
			f.opts.AcceptLoss, f.trouble, f.servers[2].reaches = true, "no route", true
		}, want: Refused, says: []string{"s2 still reaches the source"}},
		"dry run":    {set: func(f *fake) { f.opts.DryRun = true }, want: Possible, says: []string{"at revision 41: 7 keys", "Nothing was changed"}},
		"declined":   {set: func(f *fake) { f.opts.Confirm = func(*Result) (bool, error) { return true, errors.New("no") } }},
		"owner":      {set: func(f *fake) { f.phase, f.servers[1].down = spb.Phase_PHASE_OWNER, true }, want: AlreadyOwner, says: []string{"owner already"}},
		"no standby": {set: func(f *fake) { f.phase = spb.Phase_PHASE_NONE }, says: []string{"is not a standby"}},
		"nobody in charge": {set: func(f *fake) {
			f.servers[1].down, f.opts.IgnoreClients = true, true
		}, says: []string{"is in charge", "s1 cannot be asked"}},
		"another attempt succeeds": {set: func(f *fake) {
			f.phase = spb.Phase_PHASE_CUTTING
			f.later(time.Second, spb.Phase_PHASE_OWNER)
		}, want: AlreadyOwner},
		"another attempt lasts": {set: func(f *fake) { f.phase = spb.Phase_PHASE_CUTTING }, says: []string{"under way"}},
		"the copy differs": {set: func(f *fake) {
			f.proof = func(context.Context) error { return status.Error(codes.FailedPrecondition, "the key a differs") }
		}, want: Refused, says: []string{"the key a differs."}},
		"an election during the proof": {set: func(f *fake) {
			f.opts.MaxPause = 3 * time.Second
			f.proof = func(context.Context) error {
				f.change(func() { f.inCharge, f.proof = 2, nil })
				return errDown
			}
		}, want: Owner, cuts: 1, check: func(t *testing.T, f *fake) {
			if f.proofs != 2 || f.requests[0].MaxPauseMs != 3000 || f.requests[0].AcceptLoss {
				t.Errorf("got %d proofs and %v", f.proofs, f.requests)
			}
		}},
		"interrupted during the proof": {set: func(f *fake) {
			f.proof = func(context.Context) error { f.stop(); return nil }
		}, says: []string{"canceled"}},
	})
}

func TestOutcomeAfterAnError(t *testing.T) {
	// failing makes Cutover fail, after it has done something.
	failing := func(code codes.Code, do func(*fake)) func(*fake) {
		return func(f *fake) {
			f.cutover = func() error {
				do(f)
				return status.Error(code, "the cause")
			}
		}
	}
	crash := func(then spb.Phase) func(*fake) {
		return failing(codes.Unavailable, func(f *fake) {
			f.servers[1].down, f.phase = true, spb.Phase_PHASE_CUTTING
			f.later(4*time.Second, then)
		})
	}
	const stays, moved = "The source still owns the store", "owns the store now"
	play(t, map[string]scenario{
		"aborted":     {set: failing(codes.Aborted, func(*fake) {}), want: Aborted, cuts: 1, says: []string{"the cause", stays}},
		"refused":     {set: failing(codes.FailedPrecondition, func(*fake) {}), want: Refused, cuts: 1, says: []string{"the cause"}},
		"undone":      {set: crash(spb.Phase_PHASE_FOLLOWING), want: Aborted, cuts: 1, says: []string{stays}},
		"finished":    {set: crash(spb.Phase_PHASE_OWNER), want: Owner, cuts: 1, says: []string{moved, "!revision 0"}},
		"never ends":  {set: crash(spb.Phase_PHASE_CUTTING), want: Unknown, cuts: 1, says: []string{"It is unknown", "!" + stays, "!" + moved}},
		"begins late": {set: failing(codes.Unavailable, func(f *fake) { f.later(time.Second, spb.Phase_PHASE_OWNER) }), want: Owner, cuts: 1},
		"interrupted": {set: failing(codes.Canceled, func(f *fake) { f.phase = spb.Phase_PHASE_OWNER; f.stop() }), want: Owner, cuts: 1},
		"all are down": {set: failing(codes.Unavailable, func(f *fake) {
			for _, s := range f.servers {
				s.down = true
			}
		}), want: Unknown, cuts: 1},
	})
}

func TestAcceptLoss(t *testing.T) {
	play(t, map[string]scenario{
		"lost": {set: func(f *fake) {
			f.opts.AcceptLoss, f.trouble, f.servers[2].down = true, "connection refused", true
		}, want: Owner, cuts: 1, says: []string{"connection refused", "3 minutes ago, at revision 42", "after revision 40 is lost", "list again", "is stopped", "s2 cannot be asked"},
			check: func(t *testing.T, f *fake) {
				if len(f.windows)+f.proofs > 0 || !f.requests[0].AcceptLoss {
					t.Errorf("got %d surveys, %d proofs and %v", len(f.windows), f.proofs, f.requests)
				}
			}},
		"no server has the flag, so none ends the attempt": {set: func(f *fake) {
			f.opts.AcceptLoss, f.opts.DryRun, f.trouble, f.phase = true, true, "no flag", spb.Phase_PHASE_CUTTING
			for _, s := range f.servers {
				s.flagless = true
			}
		}, want: Possible, says: []string{"was not checked, and will not be fenced", "!until the new owner"}},
		"the server would refuse": {set: func(f *fake) {
			f.opts.AcceptLoss, f.opts.DryRun, f.trouble, f.obstacles = true, true, "fenced", []string{"Another store owns the data."}
		}, want: Refused, says: []string{"Another store owns the data."}},
	})
}
