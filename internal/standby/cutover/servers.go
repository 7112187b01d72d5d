package cutover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
)

const (
	pollInterval = 250 * time.Millisecond
	// patience is how long a run waits for an election, or for the end of another attempt.
	patience = 10 * time.Second
)

// Run refuses to begin with these errors.
var (
	ErrNoStandby = errors.New("the server is not a standby: name a server that runs with --standby-of, and not the source, in --endpoints. " +
		"On the standby's machine, --local does that")
	ErrNotRoot  = errors.New("only a user with the role root may cut over")
	ErrUnderWay = errors.New("another cutover is under way: run the command again in a moment")
)

// server is one server of the standby.
type server struct {
	standbypb.StandbyClient
	name, endpoint string
	conn           top.Conn // nil if the server has not been reached
	// state is nil if the server has not answered the last call. err then says why.
	state *standbypb.StateResponse
	err   error
}

func (s *server) failure(err error) error { return fmt.Errorf("%s: %s", s.name, message(err)) }

// servers is the list of the standby's servers that may have clients.
type servers struct {
	finder  top.Options
	system  machine.Machine
	timeout time.Duration // for each short call
	all     []*server
	// rival is set if the servers report that another cluster takes writes at their --standby-of. It has the condition's text and remedy.
	rival string
}

func newServers(d *etcdclient.Dialer) (*servers, error) {
	unlimited := *d
	unlimited.CommandTimeout = 0 // the proof may take minutes, so each call sets its own limit
	finder, err := top.OptionsOf(&unlimited)
	finder.Timeout = cmp.Or(d.CommandTimeout, finder.Timeout)
	return &servers{finder: finder, system: d.Machine, timeout: cmp.Or(d.CommandTimeout, DefaultTimeout)}, err
}

func (ss *servers) close() {
	for _, s := range ss.all {
		if s.conn != nil {
			s.conn.Close()
		}
	}
	ss.all = nil
}

// find lists the servers anew, and returns the one in charge. If the standby is the owner already, it returns any server.
// With awaitAttempt it first waits for the end of another attempt.
func (ss *servers) find(ctx context.Context, awaitAttempt bool) (*server, error) {
	for began := time.Now(); ; {
		if err := ss.list(ctx); err != nil {
			return nil, err
		}
		ss.askStates(ctx)
		if s := ss.inPhase(standbypb.Phase_PHASE_OWNER); s != nil {
			return s, nil
		}
		cutting := awaitAttempt && ss.inPhase(standbypb.Phase_PHASE_CUTTING) != nil
		if s := ss.inCharge(); s != nil && s.state.Phase != standbypb.Phase_PHASE_NONE && !cutting {
			return s, nil
		}
		switch {
		case ss.lacksStandby():
			return nil, ErrNoStandby
		case time.Since(began) >= patience && cutting:
			return nil, ErrUnderWay
		case time.Since(began) >= patience:
			return nil, errors.New(strings.Join(append([]string{"no reachable server is in charge of the standby: 'keelson status' says what to do"}, ss.absent()...), "\n"))
		case !wait.Sleep(ctx, pollInterval):
			return nil, ctx.Err()
		}
	}
}

// list leaves out the learners, because they serve no clients.
func (ss *servers) list(ctx context.Context) error {
	ss.close()
	overviews, found, err := ss.finder.Overviews(ctx)
	switch {
	case errors.Is(err, top.ErrUnsupported):
		return ErrNoStandby
	case err != nil:
		return err
	case overviews[0].GetResponder().GetRestricted():
		return ErrNotRoot
	}
	ss.rival = ""
	for _, e := range health.Join(overviews...) {
		if e.Name == condition.SourceUnfenced {
			ss.rival = "The store is the owner already, but " + e.Text + ". " + e.Plan.String()
		}
	}
	for _, f := range found {
		if slices.ContainsFunc(overviews[0].Servers, func(s *usagepb.Server) bool { return s.MemberId == f.ID && s.Learner }) {
			continue
		}
		s := &server{name: string(f.Name), endpoint: string(f.Endpoint)}
		if f.Error != "" {
			s.endpoint, s.err = "", errors.New(string(f.Error)) // the URL may lead to another server
		}
		ss.all = append(ss.all, s)
	}
	return nil
}

// each calls f for all servers at once, with the limit of a short call.
func (ss *servers) each(ctx context.Context, f func(ctx context.Context, i int, s *server)) {
	ctx, cancel := context.WithTimeout(ctx, ss.timeout)
	defer cancel()
	var wg sync.WaitGroup
	for i, s := range ss.all {
		wg.Go(func() { f(ctx, i, s) })
	}
	wg.Wait()
}

func (ss *servers) askStates(ctx context.Context) {
	ss.each(ctx, func(ctx context.Context, _ int, s *server) { ss.askState(ctx, s) })
}

// askState dials again after a failure, because gRPC would wait longer and longer for a server that restarts.
func (ss *servers) askState(ctx context.Context, s *server) {
	if s.endpoint == "" {
		return
	}
	s.state = nil
	if s.conn == nil {
		if s.conn, s.err = ss.finder.Dial(ctx, s.endpoint); s.err != nil {
			return
		}
		s.StandbyClient = standbypb.NewStandbyClient(s.conn)
	}
	if s.state, s.err = s.State(ctx, new(standbypb.StateRequest)); s.err != nil {
		s.conn.Close()
		s.conn = nil
	}
}

// phase returns the phase that the fastest server reports, or PHASE_NONE. One answer is enough, because State is linearizable.
func (ss *servers) phase(ctx context.Context) standbypb.Phase {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ss.each(ctx, func(ctx context.Context, _ int, s *server) {
		if ss.askState(ctx, s); s.state != nil {
			cancel()
		}
	})
	for _, p := range []standbypb.Phase{
		standbypb.Phase_PHASE_OWNER, standbypb.Phase_PHASE_CUTTING, standbypb.Phase_PHASE_FOLLOWING, standbypb.Phase_PHASE_COPYING,
	} {
		if ss.inPhase(p) != nil {
			return p
		}
	}
	return standbypb.Phase_PHASE_NONE
}

func (ss *servers) first(holds func(*server) bool) *server {
	if i := slices.IndexFunc(ss.all, holds); i >= 0 {
		return ss.all[i]
	}
	return nil
}

func (ss *servers) inPhase(p standbypb.Phase) *server {
	return ss.first(func(s *server) bool { return s.state != nil && s.state.Phase == p })
}

func (ss *servers) inCharge() *server {
	return ss.first(func(s *server) bool { return s.state.GetInCharge() })
}

// lacksStandby reports whether some server has answered, and all that have answered know nothing of a standby.
func (ss *servers) lacksStandby() bool {
	knows := func(s *server) bool {
		return s.state.GetPhase() != standbypb.Phase_PHASE_NONE || s.state.GetSource() != ""
	}
	answered := func(s *server) bool { return s.state != nil || status.Code(s.err) == codes.Unimplemented }
	return ss.first(answered) != nil && ss.first(knows) == nil
}

// absent returns a sentence for each server that has not answered.
func (ss *servers) absent() (sentences []string) {
	for _, s := range ss.all {
		if s.err != nil {
			sentences = append(sentences, sentence(fmt.Sprintf("The standby's server %s cannot be asked: %s", s.name, message(s.err))))
		}
	}
	return sentences
}
