package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// This file has how a member with --peers looks for other histories of its cluster. It surveys its peers before it serves, again
// before it votes, and then for as long as one of them is not connected. selfmanage.History.Judge decides who gives way, and
// manager.giveWay stops that side. See "Two histories" in internal/cluster/selfmanage/DESIGN.md.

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
	if own.Leader == 0 {
		steps = append(steps, remedy.Follow(condition.NoLeader))
	}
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
