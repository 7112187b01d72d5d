package standby_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/relay"
)

// server is a single server that keeps its directory and its URL across restarts.
type server struct {
	*nodetest.Node
	t       *testing.T
	members nodetest.Members
	running *nodetest.Starting
	conn    *grpc.ClientConn
	pb.KVClient
	pb.LeaseClient
	standbypb.StandbyClient
}

func newServer(t *testing.T) *server { return &server{t: t, members: nodetest.NewMembers(t, 1)} }

func (s *server) url() string { return s.members.Clients[0] }

func (s *server) begin(flags ...string) {
	s.t.Helper()
	s.running = nodetest.Begin(s.t, nodetest.Must[config.Options](s.t)(s.members.Options(0, config.ClusterStateNew, flags...)))
}

func (s *server) start(flags ...string) *server {
	s.t.Helper()
	s.begin(flags...)
	return s.connect(s.running.Ready(s.t))
}

func (s *server) connect(n *nodetest.Node) *server {
	s.Node, s.conn = n, n.Client(s.t)
	s.KVClient, s.LeaseClient, s.StandbyClient = pb.NewKVClient(s.conn), pb.NewLeaseClient(s.conn), standbypb.NewStandbyClient(s.conn)
	return s
}

func (s *server) stop() {
	s.t.Helper()
	assert.OK(s.t, s.running.Stop())
}

func standbyOf(source *server) string { return "--standby-of=" + source.url() }

// pair returns a source with the keys a and b, and a standby that follows it.
func pair(t *testing.T, flags ...string) (source, standby *server) {
	source = newServer(t).start()
	source.put("a", "1")
	source.put("b", "1")
	standby = newServer(t).start(append(flags, standbyOf(source))...)
	standby.awaitEqual(source)
	return source, standby
}

func (s *server) ctx() context.Context { return nodetest.Patient(s.t) }

func (s *server) tryPut(key, value string, lease int64) (int64, error) {
	resp, err := s.Put(s.ctx(), &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease})
	return resp.GetHeader().GetRevision(), err
}

func (s *server) put(key, value string) int64 {
	s.t.Helper()
	return nodetest.Must[int64](s.t)(s.tryPut(key, value, 0))
}

func (s *server) delete(key string) {
	s.t.Helper()
	nodetest.Must[*pb.DeleteRangeResponse](s.t)(s.DeleteRange(s.ctx(), &pb.DeleteRangeRequest{Key: []byte(key)}))
}

func (s *server) compact() {
	s.t.Helper()
	nodetest.Must[*pb.CompactionResponse](s.t)(s.Compact(s.ctx(), &pb.CompactionRequest{Revision: s.Data.Index().Rev, Physical: true}))
}

func (s *server) grant(id, ttl int64) {
	s.t.Helper()
	nodetest.Must[*pb.LeaseGrantResponse](s.t)(s.LeaseGrant(s.ctx(), &pb.LeaseGrantRequest{ID: id, TTL: ttl}))
}

func (s *server) record() mvcc.Standby { return s.Data.Index().Standby() }

// stored returns the server's own keys, and not those of its source. With revisions it has every field.
func (s *server) stored(revisions bool) string {
	s.t.Helper()
	ix := s.Data.Index()
	var lines []string
	for key, v := range ix.Scan(mvcc.Everything, ix.Rev) {
		line := key + "=" + string(nodetest.Must[[][]byte](s.t)(s.Data.Values(s.ctx(), []int64{v.Position}))[0])
		if revisions {
			line += fmt.Sprint("@", v.Main, v.Create, v.Count, v.Lease)
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, " ")
}

func (s *server) awaitEqual(source *server) {
	s.t.Helper()
	await.Success(s.t, "the copy", func(context.Context) error {
		got, want := s.Data.Index(), source.Data.Index()
		if got.Standby().Phase != mvcc.Following || got.Rev != want.Rev || got.Compact != want.Compact {
			return fmt.Errorf("%+v at revision %d, compacted at %d; want %d and %d", got.Standby(), got.Rev, got.Compact, want.Rev, want.Compact)
		}
		return nil
	})
	if got, want := s.stored(true), source.stored(true); got != want {
		s.t.Fatalf("the copy has %s, and the source %s", got, want)
	}
}

func (s *server) cutover() *standbypb.CutoverResponse {
	s.t.Helper()
	return nodetest.Must[*standbypb.CutoverResponse](s.t)(s.Cutover(s.ctx(), &standbypb.CutoverRequest{}))
}

func (s *server) acceptLoss() *standbypb.CutoverResponse {
	s.t.Helper()
	return nodetest.Must[*standbypb.CutoverResponse](s.t)(s.Cutover(s.ctx(), &standbypb.CutoverRequest{AcceptLoss: true}))
}

func (s *server) wantRefusal(r *standbypb.CutoverRequest, text string) {
	s.t.Helper()
	if _, err := s.Cutover(s.ctx(), r); status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), text) {
		s.t.Fatalf("the cutover returns %v; want a refusal with %q", err, text)
	}
}

// awaitCondition waits until a condition holds whose text has the given words.
func (s *server) awaitCondition(name condition.Name, text string) {
	s.t.Helper()
	await.Success(s.t, string(name), func(ctx context.Context) error {
		s.Store().Check(ctx)
		all := s.Conditions().All()
		if slices.ContainsFunc(all, func(c condition.Condition) bool { return c.Name == name && strings.Contains(c.Text, text) }) {
			return nil
		}
		return fmt.Errorf("the conditions are %v", all)
	})
}

func (s *server) setFence(action pb.AlarmRequest_AlarmAction, mark uint64) {
	s.t.Helper()
	r := &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_CORRUPT, MemberID: mark}
	nodetest.Must[*pb.AlarmResponse](s.t)(pb.NewMaintenanceClient(s.conn).Alarm(s.ctx(), r))
}

// beginAttempt records an attempt, as its server does before it crashes. The server must run without --standby-of.
func (s *server) beginAttempt() mvcc.Standby {
	cutting := s.record()
	cutting.Phase, cutting.Attempt, cutting.PauseMs = mvcc.Cutting, cutting.Attempt+1, 1500
	s.do(&mvcc.Mirror{Expect: s.record(), Next: &cutting})
	return cutting
}

// do sends an internal request. That makes the states which only a crash leaves.
func (s *server) do(request any) {
	s.t.Helper()
	nodetest.Must[any](s.t)(s.Data.Do(s.ctx(), request, 0))
}

// forward joins each connection at a URL to a target. It calls sent before it passes a piece of a response on.
func forward(t *testing.T, url string, target relay.Dialer, sent func(relay.Piece)) *relay.Relay {
	r := &relay.Relay{Dial: target, Before: func(_ context.Context, p relay.Piece) {
		if p.Response && sent != nil {
			sent(p)
		}
	}}
	r.Start(t, bubble.Listen(t, strings.TrimPrefix(url, "http://")))
	return r
}
