package peer

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

const ownURL = "http://self:2380"

// released is a member that sends no version. code is its answer to methodSince06.
type released struct {
	pb.UnimplementedClusterServer
	peerpb.UnimplementedPeerServer
	url      string
	lists    string // the peer URL of the member self
	version  string // optional
	code     atomic.Uint32
	messages atomic.Int64
}

func (r *released) MemberList(ctx context.Context, _ *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	header := metadata.Pairs(keyOrigin, "7")
	if r.version != "" {
		header.Set(keyVersion, r.version)
	}
	return &pb.MemberListResponse{
		Header:  &pb.ResponseHeader{ClusterId: testCluster, MemberId: other},
		Members: []*pb.Member{{ID: other}, {ID: self, PeerURLs: []string{r.lists}}},
	}, grpc.SetHeader(ctx, header)
}

func (r *released) Forward(s grpc.BidiStreamingServer[peerpb.Calls, peerpb.Answers]) error {
	if c, _, _ := readCaller(s.Context()); c.cluster != testCluster || c.from != self || c.to != other || c.origin != 7 {
		return status.Error(codes.FailedPrecondition, "only members may call")
	}
	if _, err := s.Recv(); err != nil {
		return err
	}
	return s.Send(&peerpb.Answers{Answers: []*peerpb.Answer{{Id: 1, Code: r.code.Load()}}})
}

func (r *released) Messages(s messages) error {
	for err := s.SendHeader(metadata.Pairs(keyFrom, hex(other))); err == nil; {
		var m *peerpb.Message
		m, err = s.Recv()
		r.messages.Add(int64(len(m.GetRaft())))
	}
	return nil
}

func (r *released) start(t *testing.T, code codes.Code) *released {
	r.code.Store(uint32(code))
	l, g := bubble.Listen(t, "127.0.0.1:0"), grpc.NewServer()
	pb.RegisterClusterServer(g, r)
	peerpb.RegisterPeerServer(g, r)
	go g.Serve(l)
	t.Cleanup(g.Stop)
	r.url = "http://" + l.Addr().String()
	return r
}

func TestStartBesideReleases(t *testing.T) {
	for peers, refused := range map[string]bool{
		"0.5 0.5": true, "0.5 down": true, "silent 0.5": true, "0.6 0.5": true, "0.5 foreign-0.7": true,
		"0.6 0.6": false, "0.6 silent": false, "down down": false, "0.5 0.7": false, "foreign-0.5": false, "": false,
	} {
		t.Run(peers, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				urls := map[string]string{
					"0.5":         (&released{lists: ownURL}).start(t, codes.Unimplemented).url,
					"0.6":         (&released{lists: ownURL}).start(t, codes.Unknown).url,
					"0.7":         (&released{lists: ownURL, version: "v0.7.0"}).start(t, codes.Unimplemented).url,
					"foreign-0.5": new(released).start(t, codes.Unimplemented).url,
					"foreign-0.7": (&released{version: "v0.7.0"}).start(t, codes.Unknown).url,
					"silent":      silent(t), "down": "http://127.0.0.1:1",
				}
				var others []string
				for name := range strings.FieldsSeq(peers) {
					others = append(others, urls[name])
				}
				err := Dialing{Machine: bubble.Machine(t)}.CheckVersions(t.Context(), []string{ownURL}, others)
				if refused != (err != nil) || refused && !(errors.Is(err, release.ErrTooOld) && strings.Contains(err.Error(), urls["0.5"])) {
					t.Errorf("got %v", err)
				}
			})
		})
	}
}

func TestOldMemberGetsNoMessageUntilItIsUpgraded(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		old := new(released).start(t, codes.Unimplemented)
		n := NewNetwork(NetworkOptions{Cluster: testCluster, Self: self, Origin: 7, Machine: bubble.Machine(t)})
		defer n.Close()
		n.SetPeers(map[uint64][]string{other: {old.url}})
		send := func() { n.Send([]*raftpb.Message{heartbeat(1), appendOf(1, 10)}) }
		for range 100 {
			send()
			time.Sleep(100 * time.Millisecond)
			if !n.TooOld(other) || old.messages.Load() > 0 {
				t.Fatalf("too old: %t, and it has got %d messages", n.TooOld(other), old.messages.Load())
			}
		}
		old.code.Store(uint32(codes.Unknown))
		await.Until(t, "a message for 0.6", func() bool { send(); return old.messages.Load() > 0 && !n.TooOld(other) })
	})
}

func TestOldMemberIsToldHowToUpgrade(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := start(t, memberOptions{GuardOptions: GuardOptions{TooOld: func(id uint64) bool { return id == self }}})
		n, _ := network(t, nil, m.url)
		conn, err := n.Conn(other)
		assert.OK(t, err)
		_, err = peerpb.NewPeerClient(conn).Renew(t.Context(), &peerpb.RenewRequest{Lease: 1}, grpc.WaitForReady(true))
		assert.Fails(t, err, "Upgrade all servers to 0.6 first")
	})
}

// 0.6 reads the abilities, and the next release reads the version.
func TestMemberListTellsVersionAndAbilities(t *testing.T) {
	var header metadata.MD
	_, err := Dialing{}.MembersAt(t.Context(), start(t, memberOptions{}).url, grpc.Header(&header))
	assert.OK(t, err)
	got := slices.Concat(header.Get("keelson-version"), header.Get("keelson-abilities"))
	assert.Equal(t, fmt.Sprint(got), "["+release.Version()+" auth quotas exact-quotas]")
}
