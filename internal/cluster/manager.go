package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has what the leader does with --peers. admit.go answers other servers, and leaderless.go is for a member without a leader.
// The rules are in server/selfmanage/DESIGN.md.

const (
	// The manager looks at the cluster every busyInterval while something is changing, and else every idleInterval.
	busyInterval, idleInterval = 100 * time.Millisecond, time.Second
	// awayTime is how long a learner may be silent while another peer waits to join.
	awayTime = 15 * time.Second
	// catchUpTime is how far a member may be behind the leader, and still count as caught up.
	catchUpTime = time.Second
	// stepTimeout limits one change of members.
	stepTimeout = 10 * time.Second
	// QuietTime is how long a state that usually passes by itself is not warned about.
	QuietTime = 10 * time.Second
)

// manager is the kind of a cluster with --peers. It founds, grows and heals that cluster.
type manager struct {
	*replica
	*router
	*notebook
	links   *links
	member  member
	rivalry *rivalry
	backups *backupWatch

	checksPeers bool // the peer port demands certificates
	// restoredAlone is set if "keelson restore --alone" has made this server a cluster that serves without waiting for its peers.
	restoredAlone bool
	isPair        func() bool

	// recoverer is the peer URL of another member that has accepted an order to recover since the last leader, or nil.
	recoverer atomic.Pointer[string]
	// lastOutage says why there is no leader, and lastSurvey has the servers that are not connected. Either may be nil.
	lastOutage atomic.Pointer[selfmanage.Outage]
	lastSurvey atomic.Pointer[selfmanage.Survey]
	// asked is set once the starting member has asked its peers, and may vote. Old members that voted earlier could elect a leader before
	// they hear of a recovery or a restore.
	asked atomic.Bool
	// led is set once the member has known a leader. From then on its cluster has served, and a restore elsewhere does not stop it at once.
	led atomic.Bool
	// compared is set once the starting member may follow a leader that it does not know. Such a leader may be of another history, and
	// would overwrite this member's log.
	compared atomic.Bool
	// givingWay guards the note of a supersession, and ranked, which is its field of that name.
	givingWay wait.Mutex
	ranked    bool

	wakeup chan struct{} // asks for a check
	// membersLock is held while a goroutine decides and changes the members. It guards the next fields.
	membersLock lock
	term        uint64
	mark        uint64 // a recent commit index
	markedAt    time.Time
	lastSeen    map[uint64]time.Time

	// Only manager.run uses these fields.
	leaderlessSince, troubleSince, warnedAt time.Time
	warnings                                logging.Reminder
	advice                                  logging.LatestReminder
}

func newManager(c *Cluster, o Options, restoredAlone bool) *manager {
	book := loadNotebook(c.replica)
	m := &manager{
		replica: c.replica, router: &router{replica: c.replica, links: c.links, member: c, book: book}, notebook: book,
		links: c.links, member: c, rivalry: c.rivalry, backups: &backupWatch{replica: c.replica, compareBackup: o.CompareBackup},
		checksPeers: o.ChecksPeers, restoredAlone: restoredAlone, isPair: func() bool { return false },
		wakeup: make(chan struct{}, 1), membersLock: make(lock, 1),
	}
	m.foundAt.Store(new(map[uint64]string))
	m.backups.forgetComparison()
	return m
}

func (m *manager) tune(o *raft.Options) {
	o.MayVote = m.asked.Load
	o.MayFollowStranger = m.compared.Load
	o.ForgetSilentLeader = true
}

func (m *manager) loaded(ix *mvcc.Index) {
	datadir.VoidOrders(m.flags.DataDir)
	m.noteMove(ix)
}

func (m *manager) launch(spawn func(store.Task)) {
	for _, task := range []store.Task{m.run, m.watchPeers, m.inheritURLs, m.callFirstPeer} {
		spawn(task)
	}
}

// wantedMembers also counts the machines that have joined, but cannot get their votes yet. So the status misses them.
func (m *manager) wantedMembers() int {
	wanted := m.store.Index().WantedSize().Members
	if m.flags.MachineList != nil && wanted > 0 {
		return max(wanted, m.flags.initialSize())
	}
	return wanted
}

// role implements kind. A new cluster serves no client until it has all its voters. A write before that would be on the founder's disk
// alone.
func (m *manager) role() role {
	ix := m.store.Index()
	switch self := ix.MemberByID(m.Self().Member); {
	case self == nil:
		return unlisted
	case m.isFounding(ix):
		return founding
	case self.IsLearner:
		return learner
	}
	return voter
}

func (m *manager) isFounding(ix *mvcc.Index) bool {
	if size := ix.WantedSize(); size.Members > 0 {
		return size.Founding
	}
	return m.firstSize(ix).Founding
}

// firstSize returns the wanted size for a log that has none.
func (m *manager) firstSize(ix *mvcc.Index) *mvcc.WantedSize {
	members := len(ix.Members())
	return &mvcc.WantedSize{Members: max(m.flags.initialSize(), members), Founding: members == 1 && m.flags.initialSize() > 1 && !m.restoredAlone}
}

// run looks after the cluster until ctx ends or this member stops.
func (m *manager) run(ctx context.Context) error {
	for ctx.Err() == nil && m.member.ended() == nil {
		pause := idleInterval
		leader, _, leading, moved := m.log.Leader()
		if leader != 0 {
			m.leaderlessSince = time.Time{}
			m.recoverer.Store(nil)
			m.led.Store(true)
			m.lastOutage.Store(nil)
			m.backups.forgetComparison()
		} else {
			m.withoutLeader(ctx)
		}
		if !leading {
			m.troubleSince = time.Time{}
		} else if busy := m.lead(ctx); busy {
			pause = busyInterval
		}
		for _, c := range m.checkFlags() { // the condition needs a whole cluster
			m.warn(c.Text)
		}
		m.takeOrder(ctx)
		select {
		case <-ctx.Done():
		case <-moved:
		case <-m.wakeup:
		case <-time.After(pause):
		}
	}
	return nil
}

// callFirstPeer keeps calling the first peer while that is no member. The calls keep it from founding, even if its --peers lacks this
// member. Raft's own calls do the same for a first peer that is a member.
func (m *manager) callFirstPeer(ctx context.Context) error {
	for {
		first, all := m.flags.Peers()[0].URL, m.store.Index().Members()
		if len(all) > 0 && !slices.ContainsFunc(all, func(x *mvcc.Member) bool { return slices.Contains(x.PeerURLs, first) }) {
			_, _ = m.surveyor().hello(ctx, first) // only the call counts
		}
		if !wait.Sleep(ctx, idleInterval) {
			return nil
		}
	}
}

// lead takes the leader's next step. It reports whether more steps may follow soon.
func (m *manager) lead(ctx context.Context) (busy bool) {
	ix := m.store.Index()
	if len(ix.Members()) == 0 {
		return true // assumeLeadership records the founder
	}
	var v *selfmanage.View
	var step selfmanage.Step
	var obstacle error
	stepping, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	err := m.membersLock.with(stepping, func() (err error) {
		if err := m.disarmRemoved(stepping, ix); err != nil {
			return err
		}
		if err := m.updateMovedURLs(stepping); err != nil {
			return err
		}
		if err := m.resizeForMachines(stepping, ix); err != nil {
			return err
		}
		// A cluster at rest is judged from memory, and sends nothing.
		if v, err = m.view(stepping, ix); err != nil {
			return err
		}
		if step, obstacle = v.Next(); step.Action == 0 && v.Wanted > 0 {
			return nil
		}
		if v, err = m.currentView(stepping); err != nil {
			return err
		}
		step, obstacle = v.Next()
		return m.applyStep(stepping, step)
	})
	switch {
	case err != nil:
		m.warnIfLasting("the members cannot be changed: " + err.Error())
	case step.Action != 0:
		m.troubleSince = time.Time{}
		wait.Nudge(m.wakeup)
	case obstacle != nil:
		m.warnIfLasting("the cluster cannot shrink: " + obstacle.Error())
	default:
		m.troubleSince = time.Time{}
	}
	return err != nil || slices.ContainsFunc(v.Members, func(x selfmanage.Member) bool { return x.Learner || x.Absent && x.Connected })
}

// disarmRemoved disarms the CORRUPT alarms of removed members. Such an alarm would stop the cluster once it has only one voter.
func (m *manager) disarmRemoved(ctx context.Context, ix *mvcc.Index) error {
	for _, a := range ix.Alarms() {
		if a.Type != int32(pb.AlarmType_CORRUPT) || !ix.Removed(a.Member) {
			continue
		}
		m.logger.Info("disarming the CORRUPT alarm of a removed member", "member", fmt.Sprintf("%x", a.Member))
		disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: a.Member, Alarm: pb.AlarmType_CORRUPT}
		if _, err := m.store.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), disarm, 0); err != nil {
			return err
		}
	}
	return nil
}

func (m *manager) applyStep(ctx context.Context, s selfmanage.Step) (err error) {
	who := []any{"name", s.Member.Name, "member", fmt.Sprintf("%x", s.Member.ID)}
	switch s.Action {
	case selfmanage.Promote:
		m.logger.Info("promoting a learner that has caught up", who...)
		_, err = m.member.Change(ctx, &mvcc.PromoteMember{ID: s.Member.ID})
	case selfmanage.Remove:
		m.logger.Info("removing a member that is not wanted", who...)
		_, err = m.member.Change(ctx, &mvcc.RemoveMember{ID: s.Member.ID})
	case selfmanage.HandOver:
		m.logger.Info("this member is not wanted, and hands the leadership over", who...)
		err = m.log.Transfer(ctx, s.Member.ID)
	case selfmanage.Open:
		m.logger.Info("the cluster has all its members, and begins to serve clients")
		_, err = m.store.Do(ctx, &mvcc.Resize{Founded: true}, 0)
	}
	return err
}

// currentView returns a view with every committed change, after Raft has taken up those changes. The caller holds membersLock.
func (m *manager) currentView(ctx context.Context) (*selfmanage.View, error) {
	if _, _, leading, _ := m.log.Leader(); !leading {
		return nil, drivers.ErrNotLeader
	}
	ix, err := m.store.Linearizable(ctx)
	if err != nil {
		return nil, err
	}
	if len(ix.Members()) == 0 {
		return nil, drivers.ErrNoLeader // assumeLeadership has not finished
	}
	if ix.WantedSize().Members == 0 {
		if err := m.recordFirstSize(ctx, ix); err != nil {
			return nil, err
		}
	}
	if err := m.member.configureWith(ctx, 0); err != nil {
		return nil, err
	}
	return m.view(ctx, m.store.Index())
}

// recordFirstSize records the first wanted size. A single member also records its peer URL: it may come from a restore, or have run alone.
func (m *manager) recordFirstSize(ctx context.Context, ix *mvcc.Index) error {
	if all := ix.Members(); len(all) == 1 && len(m.flags.ownURLs()) > 0 && !slices.Equal(all[0].PeerURLs, m.flags.ownURLs()) {
		if _, err := m.member.Change(ctx, &mvcc.UpdateMember{ID: all[0].ID, PeerURLs: m.flags.ownURLs()}); err != nil {
			return err
		}
	}
	size := m.firstSize(ix)
	m.logger.Info("recording the cluster's wanted size", "size", size.Members)
	if _, err := m.store.Do(ctx, size, 0); err != nil {
		return err
	}
	return datadir.Remove(datadir.Alone.In(m.flags.DataDir))
}

// view describes the members of ix, as the leader sees them. The caller holds membersLock.
func (m *manager) view(ctx context.Context, ix *mvcc.Index) (*selfmanage.View, error) {
	s, err := m.log.Status(ctx)
	if err != nil {
		return nil, err
	}
	if s.Leader != s.ID {
		return nil, drivers.ErrNotLeader
	}
	if err := m.checkMachineList(ix); err != nil {
		return nil, err
	}
	now := time.Now()
	if s.Term != m.term {
		m.term = s.Term
		m.mark = s.Last
		m.markedAt = now
		m.lastSeen = nil
	}
	size := ix.WantedSize()
	absent := m.absent(ix)
	seen := map[uint64]time.Time{}
	v := &selfmanage.View{Peers: m.flags.Peers(), Wanted: size.Members, Founding: size.Founding, Self: s.ID, ByInvitation: m.flags.MachineList != nil}
	for _, x := range ix.Members() {
		p := s.Progress[x.ID]
		connected := x.ID == s.ID || p.Active && !m.links.ActiveSince(x.ID).IsZero()
		seen[x.ID] = m.lastSeen[x.ID]
		if connected || seen[x.ID].IsZero() {
			seen[x.ID] = now
		}
		v.Members = append(v.Members, selfmanage.Member{
			ID: x.ID, Name: x.Name, URLs: x.PeerURLs, Learner: x.IsLearner, Connected: connected, Away: now.Sub(seen[x.ID]) > awayTime,
			CaughtUp: m.caughtUp(x, p), Absent: slices.Contains(absent, x.ID),
		})
	}
	m.lastSeen = seen
	if now.Sub(m.markedAt) > catchUpTime {
		m.mark = s.Commit
		m.markedAt = now
	}
	return v, nil
}

func (m *manager) caughtUp(x *mvcc.Member, p raft.Progress) bool {
	return len(x.ClientURLs) > 0 && !p.Copying && p.Match >= m.mark && !m.isCorrupt(x.ID)
}

// warnIfLasting logs a trouble that has lasted for QuietTime, and then once a minute. It logs at most once in QuietTime.
func (m *manager) warnIfLasting(text string) {
	if m.troubleSince.IsZero() {
		m.troubleSince = time.Now()
	}
	if time.Since(m.troubleSince) < QuietTime || time.Since(m.warnedAt) < QuietTime {
		return
	}
	m.warnedAt = time.Now()
	m.warn(text)
}

func (m *manager) warn(text string) {
	if m.warnings.Due(text) {
		m.logger.Warn(text)
	}
}

// awaitReady waits until this member is a voter of a cluster that serves clients. It returns false if ctx ends first.
func (m *manager) awaitReady(ctx context.Context) bool {
	for m.role() != voter {
		if !wait.Sleep(ctx, memberRetry) {
			return false
		}
	}
	return true
}

func (m *manager) resize(ctx context.Context, members int) (size membership.Size, _ error) {
	err := m.membersLock.with(ctx, func() error {
		v, err := m.currentView(ctx)
		if err != nil {
			return err
		}
		if members != 0 && members != v.Wanted {
			if m.flags.MachineList != nil {
				return errSizeByMachines
			}
			if err := m.changeWantedSize(ctx, v.Wanted, members); err != nil {
				return err
			}
			v.Wanted = members
		}
		size = v.Size()
		return nil
	})
	return size, err
}

// changeWantedSize commits another wanted size. The caller holds membersLock.
func (m *manager) changeWantedSize(ctx context.Context, from, to int) error {
	if _, err := m.store.Do(ctx, &mvcc.Resize{Members: to}, 0); err != nil {
		return err
	}
	m.logger.Info("the wanted size has changed", "from", from, "to", to)
	wait.Nudge(m.wakeup)
	return nil
}

var errManaged = status.Error(codes.FailedPrecondition, "keelson: the members of this cluster manage themselves: list the new server in --peers, start it, and run keelson member resize")

// With --pki-dir, the list of machines takes the place of --peers. The rules are in internal/cluster/trust/DESIGN.md.

var (
	errSizeByMachines = status.Error(codes.FailedPrecondition, "keelson: the size of this cluster depends on its number of machines: "+
		"add one with keelson member invite, or remove one with keelson member evict")
	errMachineListLags = errors.New("the leader's --pki-dir lacks the newest list of machines")
)

// checkMachineList returns an error while the leader's disk lacks the newest list of machines. The leader changes no member meanwhile. If
// it admitted a machine and then lost its data, its old list would let it found a second cluster without asking that machine.
func (m *manager) checkMachineList(ix *mvcc.Index) error {
	if m.flags.MachineList != nil && m.flags.MachineList().Logged != ix.Trust() {
		return errMachineListLags
	}
	return nil
}

// resizeForMachines makes the wanted size follow the number of machines. The caller holds membersLock.
func (m *manager) resizeForMachines(ctx context.Context, ix *mvcc.Index) error {
	wanted := ix.WantedSize().Members
	if m.flags.MachineList == nil || wanted == 0 || m.checkMachineList(ix) != nil {
		return nil
	}
	survey := m.lastSurvey.Load()
	size := m.flags.MachineList().Resize(wanted, m.flags.hasWitness, func(p selfmanage.Peer) bool {
		answers := survey != nil && slices.ContainsFunc(*survey, func(a selfmanage.Answer) bool { return a.Peer == p && a.State != nil })
		return answers || hasMember(ix, p.Name)
	})
	if size == wanted {
		return nil
	}
	return m.changeWantedSize(ctx, wanted, size)
}

// RefusesUpdate keeps a client from changing a peer URL. A URL without TLS would lead the Raft log past the members' keys.
func (c *Cluster) RefusesUpdate() error {
	if c.flags.MachineList == nil {
		return nil
	}
	return status.Error(codes.FailedPrecondition, "keelson: each machine of this cluster announces its own address: change it in that machine's settings, and restart it")
}
