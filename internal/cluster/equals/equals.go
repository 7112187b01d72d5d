// Package equals connects a server with the other servers on a shared log. It gives the server its member ID, notices when the link to
// the database is lost, and frees space for a client that asks any of the servers. An in-memory server is such a group of one.
//
// The servers never call each other. They learn of each other through the log's roster.
package equals

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/protocol/equalspb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Log is a log that several servers may share.
type Log interface {
	store.Log
	rosterLog
}

// Remote is a Log in a database on another machine. postgres.Log explains the methods. Only the simulator has another implementation.
type Remote interface {
	Log
	drivers.Shared
	drivers.Estimator
	io.Closer
	Claim(ctx context.Context, self drivers.Server, ended drivers.BatchID) ([]drivers.Server, error)
	Now(ctx context.Context) (time.Time, error)
	Home(ctx context.Context) (int64, error)
	Polled() (end drivers.End, at time.Time)
	Locked(ctx context.Context) bool
	Shrink(ctx context.Context) error
	WouldShrink(size, used int64) bool
	Rewrite(ctx context.Context) error
}

// Options configures a Group. All fields are required.
type Options struct {
	Log    Log
	Logger *slog.Logger
	// Conditions gets the states that need an operator. Optional.
	Conditions *condition.List
	// LossPlan says how to end the condition writes_lost.
	LossPlan remedy.Plan
	// Seen is what this process has served of the log earlier. Start fails if the log lacks it. Optional.
	Seen loss.Seen
	// Forgetful is set for a log in memory whose clients may remember the revisions of an earlier run. Optional.
	Forgetful bool
	// Self describes this server. It is called once, when the store runs.
	Self func() Self
}

// Self is what the other servers learn of this one.
type Self struct {
	Name                 string
	PeerURLs, ClientURLs []string
	// Sockets are the addresses that this server has bound, and that no other can bind meanwhile. See the function seat.
	Sockets []net.Addr
}

// Group implements store.Equals for servers that share one log. They elect no leader: each of them may append.
type Group struct {
	log    Log
	logger *slog.Logger
	self   func() Self
	store  *store.Store // set by Start
	roster *Roster
	seat   []byte // set by Identify; see the function seat
	tenure atomic.Uint64

	conditions *condition.List
	lossPlan   remedy.Plan
	seen       loss.Seen
	forgetful  bool
	home       atomic.Int64 // the last home that this server has tried to record
	epoch      uint64       // in which the log's home was last recorded
	diverged   chan func()  // gets the argument of Diverged

	// The next three fields are nil for a store in memory.
	db        Remote
	link      *link
	reclaimer *reclaimer
}

var _ store.Equals = (*Group)(nil)

// New returns the group of the servers on a log.
func New(opts Options) *Group {
	e := &Group{
		log: opts.Log, logger: opts.Logger, self: opts.Self,
		conditions: opts.Conditions, lossPlan: opts.LossPlan, seen: opts.Seen, forgetful: opts.Forgetful, diverged: make(chan func(), 1),
	}
	o := rosterOptions{
		Log: e.log, Logger: e.logger, BecameKeeper: e.takeCharge,
		Position: func() int64 { return e.store.Data.Index().End.Position },
	}
	e.db, _ = e.log.(Remote)
	if e.db != nil {
		o.Log, o.Rename = claimant{e}, e.rename
	}
	if e.roster = newRoster(o); e.db != nil {
		e.link = &link{logger: e.logger, probe: e.probe, frozen: e.db.Locked, gone: make(chan struct{})}
		e.reclaimer = &reclaimer{log: e.db, roster: e.roster, scrubRequests: &scrubRequests{roster: e.roster, asked: make(chan int64, 1)}}
	}
	return e
}

// Bind implements store.Lifecycle.
func (e *Group) Bind(s *store.Store) {
	if e.store = s; e.db != nil {
		e.reclaimer.store = s
	}
}

// Start returns a *loss.Error if the database has lost writes, and release.ErrTooOld if an old server uses it.
func (e *Group) Start(ctx context.Context) error {
	if e.db == nil {
		return nil
	}
	if err := e.checkVersions(ctx); err != nil {
		return err
	}
	return e.checkLoaded(ctx)
}

// Identify adds this server to the roster, the list of servers on the shared log. The first server creates the cluster.
// The member ID is a hash of the cluster ID, host name, member name and client URLs. So the ID stays the same across restarts.
// If a running server has that ID, the roster asks for another one.
func (e *Group) Identify(ctx context.Context) (*mvcc.Member, error) {
	o := e.self()
	self := &pb.Member{Name: o.Name, PeerURLs: o.PeerURLs, ClientURLs: o.ClientURLs}
	// The cluster ID is random and not derived from the flags, because hundreds of stores may be started with the same flags.
	founder := &mvcc.Member{ClusterID: rand.Uint64(), Member: &pb.Member{ID: rand.Uint64(), Name: self.Name, PeerURLs: self.PeerURLs}}
	resp, err := e.store.Data.Do(ctx, &mvcc.Founding{Member: founder}, 0)
	if err != nil {
		return nil, err
	}
	cluster := resp.(*mvcc.Member).ClusterID
	if err := e.raiseAtStart(ctx); err != nil {
		return nil, err
	}
	host, err := os.Hostname()
	if err != nil {
		return nil, fmt.Errorf("find this machine's name: %w", err)
	}
	h := sha256.New()
	fmt.Fprintf(h, "%d %q %q %q", cluster, host, self.Name, self.ClientURLs)
	self.ID = binary.BigEndian.Uint64(h.Sum(nil))
	e.seat = seat(o.Sockets)
	info, err := encodeInfo(self, &equalspb.Traits{
		Version: release.Version(), Seat: e.seat, Authentication: true, Checksums: true, Quotas: true, ExactQuotas: true,
	})
	if err != nil {
		return nil, err
	}
	if err := store.CompleteAuth(ctx, e.store.Data); err != nil {
		return nil, err
	}
	err = e.roster.Join(ctx, self.ID, info)
	self.ID = e.roster.Self().ID
	return &mvcc.Member{ClusterID: cluster, Member: self}, err
}

// UpdateMember changes the peer URLs that MemberList shows for this server. No server connects to these URLs.
func (e *Group) UpdateMember(ctx context.Context, peerURLs []string) error {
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

func (e *Group) Launch(_ context.Context, _ etcdv3.Options, spawn func(func(context.Context) error)) (started bool) {
	if e.db != nil {
		spawn(e.link.run)
		spawn(func(ctx context.Context) error { return e.reclaimer.scrubRequests.serve(ctx, e.reclaimer.scrub) })
		spawn(e.keepMarked)
		spawn(e.followHome)
	}
	return true
}

func (e *Group) Announce(ctx context.Context, ready func()) error {
	ready()
	return e.roster.Run(ctx)
}

// Members implements store.Roster.
func (e *Group) Members() (members []*pb.Member) {
	for _, s := range e.roster.Servers() {
		m := new(pb.Member)
		if err := proto.Unmarshal(s.Info, m); err == nil && m.ID == s.ID {
			m.ProtoReflect().SetUnknown(nil) // remove the traits
			members = append(members, m)
		}
	}
	return members
}

// LeaderID reports the first server in the list as the leader.
func (e *Group) LeaderID() uint64 {
	if s := e.roster.Servers(); len(s) > 0 && e.HasLeader() {
		return s[0].ID
	}
	return 0
}

// SyncClock asks the database. A store in memory has only this machine's clock.
func (e *Group) SyncClock(ctx context.Context) {
	if e.db == nil {
		e.store.Clock.Agree()
	} else if now, err := e.db.Now(ctx); err == nil {
		e.store.Clock.Set(now.UnixMilli())
	}
}

func (e *Group) Peers() sqllog.Peers {
	if e.db == nil {
		return e.roster
	}
	return e.reclaimer
}

func (e *Group) Database() store.Database {
	if e.db == nil {
		return nil
	}
	return database{e.reclaimer, e.link}
}

// database implements store.Database.
type database struct {
	*reclaimer
	*link
}

func (d database) Polled() time.Time {
	_, at := d.log.Polled()
	return at
}

func (e *Group) takeCharge() {
	e.tenure.Add(1)
	e.store.Compactor.Compacted()
}

func (e *Group) Tenure() uint64  { return e.tenure.Load() }
func (e *Group) InCharge() bool  { return e.roster.Keeper() }
func (e *Group) HasLeader() bool { return e.db == nil || !e.link.down.Load() }

// encodeInfo returns a server's description for the roster. Protobuf merges messages that follow each other, and skips unknown
// fields. So the result decodes as either message.
func encodeInfo(m *pb.Member, t *equalspb.Traits) ([]byte, error) {
	info, err := proto.Marshal(m)
	if err != nil {
		return nil, err
	}
	return proto.MarshalOptions{}.MarshalAppend(info, t)
}

// traitsOf returns the traits of a server in the roster. A server whose description cannot be decoded has none.
func traitsOf(s drivers.Server) *equalspb.Traits {
	t := new(equalspb.Traits)
	if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(s.Info, t); err != nil {
		return nil
	}
	return t
}

// tooOld reports whether a server in the roster shows a release before 0.6. Only 0.1 to 0.3 do. 0.4 and 0.5 describe themselves exactly
// as 0.6 does, so they pass. They can apply all that this release writes.
func tooOld(s drivers.Server) bool {
	t := traitsOf(s)
	return t.GetVersion() == "" && !t.GetExactQuotas()
}

// checkVersions keeps a server from starting beside one that is too old. It runs before this server has written anything.
//
// The roster lists a killed server for drivers.PresenceTTL. So an old server counts as running only if it is listed for longer.
func (e *Group) checkVersions(ctx context.Context) error {
	began := time.Now()
	for waits := false; ; waits = true {
		overdue := time.Since(began) > drivers.PresenceTTL
		servers, err := e.db.Announce(ctx, drivers.Server{Leaving: true}) // this reads the roster without joining it
		i := slices.IndexFunc(servers, tooOld)
		switch {
		case err != nil || i < 0:
			return err
		case overdue:
			return release.TooOld(fmt.Sprintf("the server %x on this database", servers[i].ID))
		case !waits:
			e.logger.Info("a server of an old release has just used this database: waiting to see whether it still runs", "at-most", drivers.PresenceTTL)
		}
		if !wait.Sleep(ctx, time.Second) {
			return ctx.Err()
		}
	}
}
