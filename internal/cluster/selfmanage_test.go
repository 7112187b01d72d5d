package cluster_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// managed runs up to four servers with --peers in this process. test/crash has the faults; this shows the whole life to the race detector.
type managed struct {
	nt.Members
	t       *testing.T
	running [4]atomic.Pointer[server.Process]
	stops   [4]func()
	// once keeps the servers from beginning again, as if that took very long.
	once atomic.Bool
}

func (m *managed) start(i int, more ...string) {
	var peers []string
	for j, name := range m.Names {
		peers = append(peers, name+"="+m.Peers[j])
	}
	opts, _, err := config.Load(config.Input{Machine: m.Machine, Args: append([]string{
		"--name=" + m.Names[i], "--data-dir=" + m.Dir[i], "--wal-dir=" + m.Dir[i] + "-wal", "--listen-client-urls=" + m.Clients[i], "--peers=" + strings.Join(peers, ","),
	}, more...)})
	if err != nil {
		m.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		p, err := server.Open(ctx, opts, server.Environment{Logger: slog.New(slog.DiscardHandler)})
		for p != nil {
			m.running[i].Store(p)
			ended, last := p.Run(ctx), p
			m.running[i].Store(nil)
			if p = nil; !m.once.Load() {
				p, err = last.Next(ctx, ended)
			}
			err = errors.Join(err, last.Close())
		}
		if err != nil && !errors.Is(err, context.Canceled) {
			m.t.Errorf("%s has ended: %v", m.Names[i], err)
		}
	}()
	m.stops[i] = func() { cancel(); <-done }
	m.t.Cleanup(m.stops[i])
}

func (m *managed) client(i int) *grpc.ClientConn {
	return nt.PlainConn(m.t, strings.TrimPrefix(m.Clients[i], "http://"))
}

func (m *managed) loseDisk(i int) {
	m.stops[i]()
	if err := errors.Join(os.RemoveAll(m.Dir[i]), os.RemoveAll(m.Dir[i]+"-wal")); err != nil {
		m.t.Fatal(err)
	}
}

// awaitSize waits until exactly the first servers serve, and returns their IDs.
func (m *managed) awaitSize(size int) (ids []uint64) {
	m.t.Helper()
	await.Until(m.t, "the wanted size", func() bool {
		ids = nil
		for i := range m.running {
			p := m.running[i].Load()
			if (p != nil) != (i < size) {
				return false
			}
			if p == nil {
				continue
			}
			select {
			case <-p.Store().Ready():
			default:
				return false
			}
			all := p.Store().Group.Members()
			if ids = append(ids, p.Store().MemberID()); len(all) != size || slices.ContainsFunc(all, (*pb.Member).GetIsLearner) {
				return false
			}
		}
		return true
	})
	return ids
}

// onLeader repeats a request until a server has done it.
func (m *managed) onLeader(what string, do func(*server.Process) error) {
	m.t.Helper()
	await.Until(m.t, what, func() bool {
		for i := range m.running {
			if p := m.running[i].Load(); p != nil && p.Store().Group.InCharge() && do(p) == nil {
				return true
			}
		}
		return false
	})
}

func (m *managed) resize(size int) []uint64 {
	m.t.Helper()
	m.onLeader("the new size", func(p *server.Process) error {
		_, err := p.Store().Group.(*cluster.Cluster).Resize(nt.Patient(m.t), size)
		return err
	})
	return m.awaitSize(size)
}

func TestSelfManagedLife(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m := &managed{Members: nt.NewMembers(t, 3), t: t}
		for i := range 3 {
			m.start(i)
		}
		founded := m.awaitSize(3)
		m.onLeader("a put", func(p *server.Process) error {
			_, err := p.Store().Data.Do(nt.Patient(t), &pb.PutRequest{Key: []byte("k")}, 0)
			return err
		})
		if err := datadir.Recover.Give(nt.Patient(t), m.Dir[0]); err == nil || errors.Is(err, datadir.ErrNoServer) {
			t.Errorf("recovering a healthy cluster: got %v, want a refusal", err)
		}

		m.onLeader("an alarm", func(p *server.Process) error {
			_, err := p.Store().Data.Do(nt.Patient(t), &pb.AlarmRequest{
				Action: pb.AlarmRequest_ACTIVATE, MemberID: founded[0], Alarm: pb.AlarmType_CORRUPT,
			}, 0)
			return err
		})
		m.loseDisk(0)
		var err error
		await.Until(t, "an answer to MemberAdd", func() bool {
			_, err = pb.NewClusterClient(m.client(1)).MemberAdd(nt.Patient(t), &pb.MemberAddRequest{PeerURLs: []string{nt.FreeURL(t)}})
			return status.Code(err) != codes.Unavailable || errors.Is(err, rpctypes.ErrGRPCUnhealthy)
		})
		if err == nil || !strings.Contains(err.Error(), "member resize") {
			t.Errorf("adding a member by hand while one is down: got %v, want the advice to resize", err)
		}
		m.start(0)
		if healed := m.awaitSize(3); healed[0] == founded[0] || !slices.Equal(healed[1:], founded[1:]) {
			t.Errorf("the IDs were %x, and are %x; want a new one only for the first server", founded, healed)
		}
		await.Until(t, "the end of the replaced member's alarm", func() bool {
			return len(m.running[1].Load().Store().Data.Index().Alarms()) == 0
		})

		m.resize(1)
		if grown := m.resize(3); grown[2] == founded[2] {
			t.Errorf("the third server has its old ID %x again", grown[2])
		}
		for _, aside := range []string{
			filepath.Join(m.Dir[2], "member.removed", "keelson.db"), filepath.Join(m.Dir[2]+"-wal", "raft.removed"),
		} {
			if _, err := os.Stat(aside); err != nil {
				t.Errorf("the old data are not kept: %v", err)
			}
		}

		m.loseDisk(1)
		m.loseDisk(0)
		m.start(0)
		m.start(1)
		await.Until(t, "the recovery", func() bool { return datadir.Recover.Give(nt.Patient(t), m.Dir[2]) == nil })
		m.awaitSize(3)
		for i := range 3 {
			if ix := m.running[i].Load().Store().Data.Index(); ix.Get("k", ix.Rev) == nil || ix.Rev < 1_000_000_000 {
				t.Errorf("server %d has %d keys at revision %d, want the key at a raised revision", i, ix.Keys(), ix.Rev)
			}
		}
	})
}

func TestOnlyOneSurvivorRecovers(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m := &managed{Members: nt.NewMembers(t, 4), t: t}
		for i := range 4 {
			m.start(i)
		}
		m.awaitSize(4)
		m.loseDisk(2)
		m.loseDisk(3)
		m.once.Store(true)
		first := 0
		await.Until(t, "the first recovery", func() bool {
			first = 1 - first
			return datadir.Recover.Give(nt.Patient(t), m.Dir[first]) == nil
		})
		m.stops[first]()
		if err := datadir.Recover.Give(nt.Patient(t), m.Dir[1-first]); err == nil ||
			!strings.Contains(err.Error(), m.Peers[first]+" has accepted") {
			t.Errorf("a second recovery while the first member restarts: got %v, want a refusal that names the first", err)
		}
	})
}

// pretender says that it leads a cluster. It admits every server, and sends it nothing.
type pretender struct {
	peerspb.UnimplementedPeersServer
	url            string
	calledByMember atomic.Bool
}

func pretend(t *testing.T, url string) *pretender {
	p, g := &pretender{url: url}, grpc.NewServer()
	peerspb.RegisterPeersServer(g, p)
	l := bubble.Listen(t, strings.TrimPrefix(url, "http://"))
	go func() { _ = g.Serve(l) }()
	t.Cleanup(g.Stop)
	return p
}

func (p *pretender) Hello(_ context.Context, r *peerspb.HelloRequest) (*peerspb.State, error) {
	if r.Member != 0 {
		p.calledByMember.Store(true)
	}
	return &peerspb.State{Phase: peerspb.State_MEMBER, PeerUrls: []string{p.url}, Cluster: 1, Member: 1, Leader: 1}, nil
}

func (p *pretender) Join(context.Context, *peerspb.JoinRequest) (*peerspb.Admission, error) {
	return &peerspb.Admission{Cluster: 1, Member: 2, Members: []*peerspb.Member{{Id: 1, PeerUrls: []string{p.url}}}}, nil
}

func TestJoiningMemberServesNoEmptyData(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m := &managed{Members: nt.NewMembers(t, 2), t: t}
		pretend(t, m.Peers[0])
		m.start(1)
		conn := m.client(1)
		for name, call := range map[string]func() error{
			"a serializable read": func() error {
				_, err := pb.NewKVClient(conn).Range(nt.Patient(t), &pb.RangeRequest{Key: []byte("k"), Serializable: true})
				return err
			},
			"a snapshot": func() error {
				stream, err := pb.NewMaintenanceClient(conn).Snapshot(nt.Patient(t), &pb.SnapshotRequest{})
				if err == nil {
					_, err = stream.Recv()
				}
				return err
			},
		} {
			var err error
			await.Until(t, name, func() bool { err = call(); return status.Code(err) != codes.Unavailable })
			if !errors.Is(err, rpctypes.ErrGRPCNotSupportedForLearner) {
				t.Errorf("%s: got %v, want a learner's refusal", name, err)
			}
		}
	})
}

// A server does not found while a member calls it. So the only member must call the server that has taken its place in --peers.
func TestUnlistedMemberCallsFirstPeer(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		all := nt.NewMembers(t, 2)
		m := &managed{Members: all.First(1), t: t}
		_, stop := m.StartOne(t, 0)
		stop()
		successor := pretend(t, all.Peers[1])
		m.start(0, "--peers=n1="+all.Peers[1], "--listen-peer-urls="+all.Peers[0], "--initial-advertise-peer-urls="+all.Peers[0],
			"--wal-dir=")
		await.Until(t, "a call of the first peer", successor.calledByMember.Load)
	})
}

func TestInterruptedRecoveryYieldsToLeader(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m := &managed{Members: nt.NewMembers(t, 2), t: t}
		_, stop := m.First(1).StartOne(t, 0)
		stop()
		if err := os.WriteFile(filepath.Join(m.Dir[0], "member", "recovering"), nil, 0o600); err != nil {
			t.Fatal(err)
		}
		pretend(t, m.Peers[1])
		m.start(0, "--initial-size=1", "--wal-dir=")
		m.awaitSize(1)
		if rev := m.running[0].Load().Store().Data.Index().Rev; rev != 1 {
			t.Errorf("the revision is %d: the member has recovered, although another server has a leader", rev)
		}
	})
}
