package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has how a member with --peers looks for other histories of its cluster. It surveys its peers before it serves, again
// before it votes, and then for as long as one of them is not connected. selfmanage.History.Judge decides who gives way, and
// manager.giveWay stops that side. See "Two histories" in server/selfmanage/DESIGN.md.

const (
	// startSurveyTimeout limits the survey that a starting member makes before it votes.
	startSurveyTimeout = 2 * time.Second
	// listenTime limits listenForFormerPeers. It is longer than the time between two calls of another machine's keeper.
	listenTime = 3 * time.Second
	// doubtSurveys is how many surveys in a row must show a rival that no recovery ranks.
	doubtSurveys = 3
)

// rivalWatcher is the state of watchPeers.
type rivalWatcher struct {
	*manager
	// learned is set once the leader has answered, and so has passed on its forks.
	learned        bool
	rivals, yields findingStreak
	// clearSurveys counts the surveys that have shown no reason to give way.
	clearSurveys int
}

// findingStreak tells a finding that lasts from one that passes.
type findingStreak struct {
	since   time.Time
	surveys int
}

// note records the result of a survey. It reports whether the finding has lasted for several surveys, and for the given time.
func (l *findingStreak) note(found bool, enough time.Duration) bool {
	if !found {
		*l = findingStreak{}
		return false
	}
	l.surveys++
	if l.surveys == 1 {
		l.since = time.Now()
	}
	return l.surveys >= doubtSurveys && time.Since(l.since) >= enough
}

// started gives way to a history that the rules rank higher, before this member serves or hears from a leader. It returns a Transition then.
func (m *manager) started(ctx context.Context) error {
	if m.role() == unlisted || m.forcing != nil {
		return nil
	}
	if m.flags.MachineList != nil && m.log.Alone() {
		return m.listenForFormerPeers(ctx)
	}
	m.askBeforeServing(ctx)
	return m.member.ended()
}

// listenForFormerPeers is for a starting member with --pki-dir that is alone. Its disk may be an image from before the other machines
// joined. It would then know nobody to ask, and would serve old data beside its cluster. So it waits briefly for their calls. The keeper of
// --pki-dir answers on the peer port, and takes the callers' list of machines.
func (m *manager) listenForFormerPeers(ctx context.Context) error {
	closePort, err := m.member.listenBriefly(ctx)
	if err != nil {
		return err
	}
	defer closePort()
	listening, cancel := context.WithTimeout(ctx, listenTime)
	defer cancel()
	var asked selfmanage.Peers
	for open := true; open; open = wait.Sleep(listening, busyInterval) {
		if known := m.flags.Peers(); !slices.Equal(known, asked) {
			asked = known
			if answered := m.askBeforeServing(ctx); answered {
				break
			}
		}
	}
	return m.member.ended()
}

// askBeforeServing surveys the peers, and stops this member if it must give way at once. It reports whether another server has answered.
func (m *manager) askBeforeServing(ctx context.Context) (answered bool) {
	if len(m.flags.Peers()) < 2 {
		return false
	}
	asking, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	survey, _, err := m.surveyAll(asking)
	if err != nil {
		return false // watchPeers asks again
	}
	if h, err := m.history(ctx, survey); err == nil {
		h.Starting, h.StartingPair = true, m.isPair()
		if v := h.Judge(survey, m.flags.Peers()); v.Ranked || v.BeforeServing {
			m.giveWay(v.Yield, h.State)
		}
	}
	return slices.ContainsFunc(survey, func(a selfmanage.Answer) bool { return a.State != nil && a.Name != m.flags.Name })
}

// watchPeers asks the servers that are not connected as members who they are. A whole cluster without spares sends nothing.
func (m *manager) watchPeers(ctx context.Context) error {
	l := rivalWatcher{manager: m}
	first, cancel := context.WithTimeout(ctx, startSurveyTimeout)
	l.checkRivals(first)
	cancel()
	if m.member.ended() != nil {
		return nil
	}
	m.asked.Store(true)
	for wait.Sleep(ctx, idleInterval) && m.member.ended() == nil {
		l.checkRivals(ctx)
	}
	return nil
}

// checkRivals makes one survey. It stops the member if that must give way, and otherwise reports the rivals that last.
func (l *rivalWatcher) checkRivals(ctx context.Context) {
	if l.role() == unlisted {
		l.compared.Store(true)
		return
	}
	l.finishMove()
	survey := l.ask(ctx)
	l.lastSurvey.Store(new(slices.Clone(survey)))
	var v selfmanage.Reaction
	var own *peerspb.State
	if len(survey) > 0 {
		l.learnForks(survey)
		for _, a := range survey {
			if a.State.GetPhase() == peerspb.State_SUPERSEDED && a.State.Cluster == l.Self().Cluster {
				l.learnOfPeer(a.State)
			}
		}
		h, err := l.history(context.WithoutCancel(ctx), survey) // the answers count although a silent peer has used up the time
		if err != nil {
			return
		}
		l.learned = l.learned || h.Leader != 0 && slices.ContainsFunc(survey, func(a selfmanage.Answer) bool { return a.State.GetMember() == h.Leader })
		l.relocate(h, survey)
		own, h.Starting = h.State, h.Leader == 0 && !l.led.Load()
		v = h.Judge(survey, l.flags.Peers())
		// A survey is not one moment, so during an election or a change of members it can show a rival that does not exist. Only a recovery
		// or the lineage is believed at once.
		if lasted := l.yields.note(v.Yield != nil, l.leaderTimeout()); lasted || v.Ranked {
			l.giveWay(v.Yield, h.State)
			return
		}
	} else {
		l.yields = findingStreak{}
	}
	if v.Yield == nil {
		l.noteClearSurvey(survey)
	}
	var found *condition.Condition
	if lasted := l.rivals.note(len(v.Rivals) > 0, l.leaderTimeout()); lasted && v.Yield == nil {
		found = &condition.Condition{
			Text: fmt.Sprintf("split brain: the data of a peer has diverged from the data of this member (cluster %x): %v", l.Self().Cluster, v.Rivals),
			Plan: l.planAgainst(v.Rivals, own),
		}
	}
	l.rivalry.set(bySurvey, found)
}

// planAgainst returns the plan that keeps this member's history. A spare only has to stop, because the cluster does not miss it.
func (m *manager) planAgainst(rivals selfmanage.Survey, own *peerspb.State) remedy.Plan {
	var steps []remedy.Step
	var wanted selfmanage.Survey
	for _, a := range rivals {
		if a.State.Phase == peerspb.State_MEMBER && m.flags.Peers().Rank(a.Name) >= m.wantedMembers() {
			steps = append(steps, remedy.Stop().On(a.Name))
		} else {
			wanted = append(wanted, a)
		}
	}
	if len(wanted) > 0 {
		steps = append(steps, m.flags.Site().Discard(own, wanted)...)
	}
	return remedy.If("you keep the data of "+m.flags.Name, steps...).Losing(selfmanage.OnlyOn(rivals.Names()...))
}

// noteClearSurvey lets the member follow any leader, once a member with a leader has answered. It does not wait for ever, because --peers may
// lack all such members.
func (l *rivalWatcher) noteClearSurvey(survey selfmanage.Survey) {
	l.clearSurveys++
	if l.clearSurveys >= doubtSurveys || slices.ContainsFunc(survey, func(a selfmanage.Answer) bool { return a.State.GetLeader() != 0 }) {
		l.compared.Store(true)
	}
}

// ask surveys all servers while anything is in doubt, and else only those that are not connected.
func (l *rivalWatcher) ask(ctx context.Context) selfmanage.Survey {
	var connected []string
	inDoubt := !l.learned || l.rivals.surveys+l.yields.surveys > 0
	if !inDoubt && !l.hasMoved(l.store.Index()) {
		connected = l.connectedURLs()
	}
	all := slices.DeleteFunc(l.allServers(), func(p selfmanage.Peer) bool { return slices.Contains(connected, p.URL) })
	if len(all) == 0 {
		return nil
	}
	own, err := l.state(ctx, nil)
	if err != nil {
		return nil
	}
	return l.surveyor().ask(ctx, all, own)
}

// connectedURLs returns the URLs of this member, and of those that accept its calls. The guard of each has checked the IDs.
// It leaves out a partner without a vote, which may lead itself.
func (m *manager) connectedURLs() []string {
	urls, absent := m.flags.ownURLs(), m.absent(m.store.Index())
	for id, at := range m.routes(m.links.known()) {
		if id == m.Self().Member || !m.links.ActiveSince(id).IsZero() && !slices.Contains(absent, id) {
			urls = append(urls, at...)
		}
	}
	return urls
}

// history describes this member, for judging a survey that has ended.
func (m *manager) history(ctx context.Context, survey selfmanage.Survey) (selfmanage.History, error) {
	own, err := m.state(ctx, nil)
	lacks := func(a selfmanage.Answer) bool { return selfmanage.Lacks(own, a.State) }
	current := false
	// An only voter that lacks a peer's writes is an old copy, unless it is still applying its own log. A linearizable read rules that out.
	if err == nil && selfmanage.IsOnlyVoter(own) && slices.ContainsFunc(survey, lacks) {
		brief, cancel := context.WithTimeout(ctx, startTimeout)
		defer cancel()
		if _, failed := m.store.Linearizable(brief); failed == nil {
			own, err = m.state(ctx, nil)
			current = true
		}
	}
	ix := m.store.Index()
	return selfmanage.History{State: own, Has: func(f *peerspb.Fork) bool { return hasFork(ix, f) }, Removed: ix.Removed, Current: current}, err
}

// leaveUnlessForked is called when others say that this member was removed. After a fork the member may have the only copy of some
// writes, and watchPeers decides.
func (m *manager) leaveUnlessForked(ctx context.Context, survey selfmanage.Survey) {
	h, err := m.history(ctx, survey)
	if err != nil {
		return
	}
	v := h.Judge(survey, m.flags.Peers())
	ordinaryRemoval := !v.Forked && v.Yield == nil
	if m.role() == unlisted || ordinaryRemoval {
		m.leave()
	}
}

func (m *manager) believeRemoval(_ uint64, delay time.Duration) {
	time.AfterFunc(delay, m.leaveOnReport)
}

// leaveOnReport stops a member that believes the reports of its removal. It first asks until a peer confirms them.
func (m *manager) leaveOnReport() {
	// A report does not say whether a fork lies behind it. A server without --peers cannot be asked, and records none.
	confirms := func(a selfmanage.Answer) bool { return a.State.GetCallerRemoved() || errors.Is(a.Err, errNoPeersFlag) }
	ctx := context.Background()
	for first := true; m.member.ended() == nil; first = false {
		survey, _, err := m.surveyAll(ctx)
		if err != nil {
			return
		}
		if m.role() == unlisted || slices.ContainsFunc(survey, confirms) {
			m.leaveUnlessForked(ctx, survey)
			return
		}
		if first {
			m.logger.Warn("a member says that this one was removed, but the other peers have not confirmed that yet, so this member keeps its data", "peers", survey.String())
		}
		time.Sleep(idleInterval)
	}
}

// The condition rival_cluster reports another history. Some signs of one need no --peers. Those signs stop nobody:
// without a list of all servers, neither side knows whether it is the stray one.

// rivalEvidence is a way in which a member learns of another history.
type rivalEvidence int

const (
	bySurvey     rivalEvidence = iota
	byReport                   // a member says that this one was removed, and this cluster knows nothing of that
	byRemoved                  // a removed member runs with a leader of its own
	byDivergence               // a member has entries that this leader never had
	signs
)

// rivalry holds the condition for as long as any sign does. It is safe for concurrent use.
type rivalry struct {
	list *condition.List
	// callers has the IDs of the removed members that have called since the last look, and diverged those that Raft ignores.
	// A value of diverged is that member's revision, or 0 until it is known.
	callers, diverged sync.Map

	mu    sync.Mutex
	found [signs]*condition.Condition
}

// set records what a sign shows. nil means nothing.
func (r *rivalry) set(by rivalEvidence, c *condition.Condition) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.found[by] = c
	for _, c := range r.found {
		if c != nil {
			c.Name = condition.RivalCluster
			r.list.Set(*c)
			return
		}
	}
	r.list.Clear(condition.RivalCluster)
}

// rivalInterval is longer than the time between two calls of a running member.
const rivalInterval = 3 * time.Second

// watchRivals raises and ends the condition for the signs that need no --peers.
func (c *Cluster) watchRivals(ctx context.Context) error {
	select {
	case <-c.port.needed:
	case <-ctx.Done():
	}
	for wait.Sleep(ctx, rivalInterval) {
		c.learnOfDivergence(ctx)
		c.rivalry.set(byDivergence, c.divergence())
		if c.manager == nil { // a manager asks its peers instead
			c.rivalry.set(byReport, c.falseRemoval())
			c.rivalry.set(byRemoved, c.removedButLed(ctx))
		}
	}
	return nil
}

func (c *Cluster) divergence() *condition.Condition {
	for _, m := range c.store.Index().Members() {
		if _, ok := c.rivalry.diverged.Load(m.ID); ok {
			return &condition.Condition{
				Text: fmt.Sprintf("the member %s has writes that this cluster never had, and is ignored", memberLabel(m.ID, c.Members())),
				Plan: c.planForDiverged(m),
			}
		}
	}
	return nil
}

func (c *Cluster) planForDiverged(m *mvcc.Member) remedy.Plan {
	name := c.nameOf(m.ID)
	plan := remedy.If("you do not need those writes", removeMember(m.ID)).Losing(selfmanage.OnlyOn(name))
	return plan.OrIf("the other members have lost their data, or run on old copies", c.forceNewCluster(name, c.memberPeers(m.ID).Names())...).
		Losing("the writes that " + name + " lacks")
}

// refusesCaller is Cluster.removed for the guard of the peer port.
func (c *Cluster) refusesCaller(id uint64) bool {
	removed := c.removed(id)
	if removed {
		c.rivalry.callers.Store(id, true)
	}
	return removed
}

// keepOne returns the plan for a server that runs in a second cluster. more has the steps that follow its stop.
func (c *Cluster) keepOne(name string, more ...remedy.Step) remedy.Plan {
	steps := []remedy.Step{remedy.Stop().On(name), remedy.MoveAway(remedy.DataDirectory).On(name)}
	return remedy.If("the cluster of "+c.flags.Name+" has your data", append(steps, more...)...).Losing("the writes that only the cluster of " + name + " has")
}

// falseRemoval returns the condition while the reports go on that checkRemovalReport has disproved.
func (c *Cluster) falseRemoval() *condition.Condition {
	h := c.reports
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.disproved == 0 {
		return nil
	}
	if time.Since(h.last) > 2*rivalInterval {
		delete(h.checks, h.disproved)
		h.disproved = 0
		return nil
	}
	return &condition.Condition{
		Text: fmt.Sprintf("split brain: the member %x now runs as a second cluster", h.disproved),
		Plan: c.keepOne(c.nameOf(h.disproved), removeMember(h.disproved)),
	}
}

// removedButLed calls back the removed members that have called. A call alone proves nothing: the member may be about to stop.
func (c *Cluster) removedButLed(ctx context.Context) *condition.Condition {
	for _, m := range c.store.Index().RemovedMembers() {
		if _, called := c.rivalry.callers.LoadAndDelete(m.ID); called && c.hasOwnLeader(ctx, m) {
			return &condition.Condition{Text: fmt.Sprintf("the removed member %x runs in a second cluster", m.ID), Plan: c.keepOne(cmp.Or(m.Name, fmt.Sprintf("%x", m.ID)))}
		}
	}
	return nil
}

// hasOwnLeader reports whether a removed member can still confirm, with a majority, that it is a member.
func (c *Cluster) hasOwnLeader(ctx context.Context, m *mvcc.Member) bool {
	conn, err := c.dialing.Dial(m.PeerURLs...)
	if err != nil {
		return false
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	r, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
	return err == nil && r.GetHeader().GetClusterId() == m.ClusterID && r.GetHeader().GetMemberId() == m.ID &&
		slices.ContainsFunc(r.Members, func(x *pb.Member) bool { return x.ID == m.ID })
}
