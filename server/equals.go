package server

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/lessor"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/sqllog/roster"
)

// equals implements the group interface for servers that share one log. They elect no leader: each of them may append.
type equals struct {
	node   *Node
	roster *roster.Roster
	seat   []byte // set by identify; see equals_identity.go
	// The next two fields are nil for a store in memory.
	link      *link
	reclaimer *reclaimer
}

// equalTerm is the fixed Raft term that servers on a shared log report.
const equalTerm = 2

func newEquals(n *Node, log roster.Log) *equals {
	e := &equals{node: n}
	o := roster.Options{
		Log: log, Logger: n.logger, BecameKeeper: n.compacted,
		Position: func() int64 { return n.store.Index().End.Position },
	}
	db, ok := log.(*postgres.Log)
	if ok {
		o.Log, o.Rename = claimant{db, e}, e.rename
	}
	if e.roster = roster.New(o); ok {
		e.link = &link{logger: n.logger, probe: e.probe, frozen: db.Locked, gone: make(chan struct{})}
		e.reclaimer = &reclaimer{node: n, log: db, roster: e.roster}
	}
	return e
}

func (e *equals) wireLessor(o *lessor.Options) { o.Keeper = e.roster.Keeper }

func (e *equals) wireStore(o *sqllog.Options) {
	if o.Peers = e.roster; e.reclaimer != nil {
		o.Peers = e.reclaimer
	}
	o.Diverged = func(err error) {
		e.node.hub.Break(err)
		e.roster.Quit() // leave the list of servers, because this server's index no longer matches the shared log
	}
	o.Appended = func(requests, entries int, took time.Duration) {
		// Report the duration of the append as both sync time and commit time. This server cannot measure the disk in any other way.
		e.node.counted.Synced(took)
		e.node.counted.Committed(took)
		e.node.appended(requests, entries, took)
	}
}

func (e *equals) wireAPI(api *etcdv3.Options) {
	api.Cluster.Equal, api.Cluster.Update = true, e.updateMember
	api.Cluster.Leader = func() uint64 {
		if s := e.roster.Servers(); len(s) > 0 && e.hasLeader() {
			return s[0].ID // report the first server in the list as the leader
		}
		return 0
	}
	if e.link != nil {
		api.LeaderLost, api.Compactor, api.Backend = e.link.lost, e.reclaimer, e.reclaimer
	}
}

func (e *equals) wireMetrics(s *metrics.Sources) {
	s.IsLeader, s.Size = e.hasLeader, e.size
	s.Connected = func(uint64) bool { return false }
	s.Consensus = func() metrics.Consensus {
		last, applied := e.indexes()
		return metrics.Consensus{Committed: last, Applied: applied, LeaderChanges: 1}
	}
}

func (e *equals) start(context.Context) error { return nil }

// identify adds this server to the roster, the list of servers on the shared log. The first server creates the cluster.
// The member ID is a hash of the cluster ID, host name, member name and client URLs. So the ID stays the same across restarts.
// If a running server has that ID, the roster asks for another one.
func (e *equals) identify(ctx context.Context) (*mvcc.Member, error) {
	o := &e.node.opts
	self := &pb.Member{Name: o.Name, PeerURLs: o.AdvertisePeerURLs.Strings(), ClientURLs: o.AdvertiseClientURLs.Strings()}
	// The cluster ID is random and not derived from the flags, because hundreds of stores may be started with the same flags.
	founder := &mvcc.Member{ClusterID: rand.Uint64(), Member: &pb.Member{ID: rand.Uint64(), Name: self.Name, PeerURLs: self.PeerURLs}}
	resp, err := e.node.store.Do(ctx, &mvcc.Founding{Member: founder}, 0)
	if err != nil {
		return nil, err
	}
	cluster := resp.(*mvcc.Member).ClusterID
	host, err := os.Hostname()
	if err != nil {
		return nil, fmt.Errorf("find this machine's name: %w", err)
	}
	h := sha256.New()
	fmt.Fprintf(h, "%d %q %q %q", cluster, host, self.Name, self.ClientURLs)
	self.ID = binary.BigEndian.Uint64(h.Sum(nil))
	info, err := proto.Marshal(self)
	if err != nil {
		return nil, err
	}
	e.seat = e.node.seat()
	info = slices.Concat(info, abilities(), e.seat)
	if err := e.node.completeAuth(ctx); err != nil {
		return nil, err
	}
	err = e.roster.Join(ctx, self.ID, info)
	self.ID = e.roster.Self().ID
	return &mvcc.Member{ClusterID: cluster, Member: self}, err
}

// updateMember changes the peer URLs that MemberList shows for this server. No server connects to these URLs.
func (e *equals) updateMember(ctx context.Context, peerURLs []string) error {
	self := e.roster.Self()
	m := new(pb.Member)
	if err := proto.Unmarshal(self.Info, m); err != nil {
		return err
	}
	m.PeerURLs = peerURLs
	info, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	return e.roster.Join(ctx, self.ID, info)
}

func (e *equals) launch(_ context.Context, _ etcdv3.Options, spawn func(func(context.Context) error)) {
	if e.link != nil {
		spawn(e.link.run)
	}
}

func (e *equals) announce(ctx context.Context, ready func()) error {
	ready()
	return e.roster.Run(ctx)
}

func (e *equals) awaitStop(ctx context.Context, stop <-chan struct{}) error {
	select {
	case <-stop:
	case <-ctx.Done():
	}
	return nil
}

// Members implements group.
func (e *equals) Members() (members []*pb.Member) {
	for _, s := range e.roster.Servers() {
		m := new(pb.Member)
		if err := proto.Unmarshal(s.Info, m); err == nil && m.ID == s.ID {
			m.ProtoReflect().SetUnknown(nil) // remove the field that abilities() added
			members = append(members, m)
		}
	}
	return members
}

func (e *equals) withoutAuth(context.Context) (old []string, err error) {
	for _, s := range e.roster.Servers() {
		if !bytes.Contains(s.Info, abilities()) {
			old = append(old, fmt.Sprintf("server %x", s.ID))
		}
	}
	return old, nil
}

func (e *equals) indexes() (last, applied uint64) {
	position := uint64(e.node.store.Index().End.Position)
	return position, position
}

func (e *equals) close() error                { return e.node.log.Close() }
func (e *equals) inCharge() bool              { return e.roster.Keeper() }
func (e *equals) isLearner() bool             { return false }
func (e *equals) term() uint64                { return equalTerm }
func (e *equals) hasLeader() bool             { return e.link == nil || !e.link.down.Load() }
func (e *equals) quorate() bool               { return true }
func (e *equals) diskFailure() error          { return nil }
func (e *equals) corrupt(ix *mvcc.Index) bool { return ix.Alarmed(int32(pb.AlarmType_CORRUPT)) }
