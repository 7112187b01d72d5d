package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/start"
)

// This file has what a member with --peers does while it knows no leader, and the ways in which such a member begins again.

var errFormer = &start.Transition{To: start.Former, Why: "this member was removed from the cluster"}

func (m *manager) leave() { m.member.end(errFormer) }

func (m *manager) refuseRemoved(error) error { return cmp.Or[error](m.flags.NoteRemoval(), errFormer) }

// surveyAll asks the peers, and the members that --peers lacks.
func (m *manager) surveyAll(ctx context.Context) (selfmanage.Survey, *peerspb.State, error) {
	own, err := m.state(ctx, nil)
	if err != nil {
		return nil, nil, err
	}
	return m.surveyor().ask(ctx, m.allServers(), own), own, nil
}

// allServers returns the peers, this server, and the members that --peers lacks.
func (m *manager) allServers() selfmanage.Peers {
	all := slices.Clone(m.flags.Peers())
	add := func(name string, urls []string) {
		if len(urls) > 0 && !slices.ContainsFunc(all, func(p selfmanage.Peer) bool { return slices.Contains(urls, p.URL) }) {
			all = append(all, selfmanage.Peer{Name: name, URL: urls[0]})
		}
	}
	ix := m.store.Index()
	self := m.Self().Member
	add(m.flags.Name, m.flags.ownURLs())
	for _, x := range slices.Concat(ix.Members(), ix.RemovedMembers()) {
		if x.ID != self && m.log.Configured(x.ID) {
			add(x.Name, m.currentURLs(x.PeerURLs))
		}
	}
	return all
}

// withoutLeader asks the other servers what they know, once an election would have ended.
func (m *manager) withoutLeader(ctx context.Context) {
	if m.leaderlessSince.IsZero() {
		m.leaderlessSince = time.Now()
	}
	lasted := time.Since(m.leaderlessSince)
	if lasted < m.leaderTimeout() {
		return
	}
	m.backups.compare(ctx, maxRefresh)
	survey, own, err := m.surveyAll(ctx)
	if leader, _, _, _ := m.log.Leader(); err != nil || leader != 0 || ctx.Err() != nil {
		return
	}
	// A member that was removed while it was down has no leader either. Only a server that has a leader is believed.
	saysRemoved := func(a selfmanage.Answer) bool { return a.State.GetCallerRemoved() && a.State.Leader != 0 }
	if slices.ContainsFunc(survey, saysRemoved) {
		m.leaveUnlessForked(ctx, survey)
	}
	outage := m.outage(survey)
	m.lastOutage.Store(&outage)
	switch {
	case lasted < QuietTime || m.member.ended() != nil:
	case own.LastIndex == 0:
		// The cluster has lost its leader, or its data, just after it admitted this member. The member has acknowledged nothing, so it can
		// safely become empty. As a member it would keep the peers from ever founding again.
		m.member.end(&start.Transition{To: start.Empty, Why: "this member never got its data, and has no leader"})
	default:
		if advice := outage.Advice(); m.advice.Due(advice) {
			m.logger.Warn(advice)
		}
		m.backups.reportBackup(outage)
	}
}

// outage is like Survey.Outage, but names nobody while another member restarts to recover. Two recoveries would make two clusters.
func (m *manager) outage(survey selfmanage.Survey) selfmanage.Outage {
	url := m.recoverer.Load()
	if url == nil || slices.ContainsFunc(survey, func(a selfmanage.Answer) bool { return a.URL == *url && a.State != nil }) {
		return survey.Outage(selfmanage.Observer{Site: m.flags.Site(), Cluster: m.Self().Cluster, Pair: m.isPair()})
	}
	return selfmanage.Outage{
		Why:  fmt.Sprintf("the member at %s has accepted keelson member recover, and does not respond yet", *url),
		Plan: remedy.If("that member is lost for good", remedy.Restart().On(m.flags.Name)), // a restart forgets the recoverer
	}
}

// takeOrder answers "keelson member recover", and refuses "keelson member accept".
func (m *manager) takeOrder(ctx context.Context) {
	obeyed := m.flags.Obey(m.logger, func(order datadir.Order, preview bool) (string, error) {
		survey, own, stake, err := m.mayRecover(ctx, order)
		if err != nil || preview {
			return stake, err
		}
		return "", m.announceRecovery(ctx, survey, own)
	})
	if obeyed != datadir.NoOrder {
		m.member.end(&start.Transition{To: start.Recovering, Why: "the operator has ordered this member to recover the cluster"})
	}
}

// mayRecover returns an error unless this member may recover. Otherwise it returns the survey that shows so, its own state in it, and
// what is at stake.
func (m *manager) mayRecover(ctx context.Context, order datadir.Order) (survey selfmanage.Survey, own *peerspb.State, stake string, err error) {
	if order == datadir.Accept {
		return nil, nil, "", errors.New("this member is not superseded, so there is no loss to accept")
	}
	if leader, _, _, _ := m.log.Leader(); leader == 0 && order == datadir.Recover {
		m.backups.compareNow(ctx) // before the survey, which must be recent
	}
	if own, err = m.state(ctx, nil); err != nil {
		return nil, nil, "", err
	}
	all := m.allServers()
	p := picture.LookAtHistories(ctx, m.surveyor().dialing.Machine, all, func() selfmanage.Survey {
		survey = m.surveyor().ask(ctx, all, own)
		return survey
	})
	if leader, _, _, _ := m.log.Leader(); leader != 0 { // it may have been elected during the survey
		return nil, nil, "", picture.ErrHasLeader
	}
	stake, err = p.Recovering(picture.Recovery{Own: own, Outage: m.outage(survey), AcceptLoss: order == datadir.RecoverWithLoss})
	return survey, own, stake, err
}

// announceRecovery tells the others before this member falls silent. One of them would otherwise seem to have the newest data.
func (m *manager) announceRecovery(ctx context.Context, survey selfmanage.Survey, own *peerspb.State) error {
	tell := m.surveyor()
	var others selfmanage.Peers
	for _, a := range survey {
		switch {
		case a.State == own:
			tell.request.Recovering = a.URL
		case a.State.GetCluster() == own.Cluster:
			others = append(others, a.Peer)
		}
	}
	for _, a := range tell.ask(ctx, others, own) {
		if a.Err != nil {
			return fmt.Errorf("%v. It has just responded, so try again", a)
		}
	}
	return nil
}

// fetchMembers implements kind.
func (m *manager) fetchMembers(ctx context.Context) (*peer.ClusterView, error) {
	id := m.Self()
	var newest *peerspb.State
	for _, a := range m.surveyor().ask(ctx, m.flags.Peers(), &peerspb.State{PeerUrls: m.flags.ownURLs()}) {
		if s := a.State; s.GetCluster() == id.Cluster && len(s.Members) > 0 && s.Term >= newest.GetTerm() {
			newest = s
		}
	}
	if newest == nil {
		return nil, errNoMemberList
	}
	return &peer.ClusterView{Cluster: id.Cluster, Origin: id.Origin, Members: etcdMembers(newest.Members)}, nil
}

// A member without a leader compares its data with the backups. A recovery from a member that is behind the backup would bury writes
// that a restore could save. The destination may hang, so a goroutine of its own reads it.

const (
	// A member that cannot be reached may still upload, so a comparison is soon out of date. The time from one to the next is
	// refreshFactor times what the first took, within these bounds.
	minRefresh, maxRefresh, refreshFactor = 2 * time.Second, 30 * time.Second, 20
	// backupTimeout limits a comparison.
	backupTimeout = 2 * time.Minute
)

// backupPatience is how long a plan or an order to recover waits for a comparison. The command waits 30 s by default.
const backupPatience = 15 * time.Second

// DataExtent describes a member's data, for a comparison with the backups.
type DataExtent struct {
	// Store is the ID in the continuous backup, or 0 if the member has none.
	Cluster, Store     uint64
	Revision, Position int64
	Lineage            *lineage.Lineage
	// Unapplied has the ends of the later batches that a recovery would keep.
	Unapplied []drivers.End
}

var (
	backupUncompared = &peerspb.Backup{Unknown: "it has not been compared yet"}
	backupUnread     = &peerspb.Backup{Unknown: "its destination has not responded yet"}
)

// comparison is one call of Options.CompareBackup.
type comparison struct {
	began time.Time
	done  chan struct{}
	// These are set before done is closed.
	result *peerspb.Backup
	took   time.Duration
}

// backupWatch compares a member with the backups. Only manager.run calls its methods.
type backupWatch struct {
	*replica
	compareBackup func(context.Context, DataExtent) *peerspb.Backup // nil without backups
	backup        atomic.Pointer[peerspb.Backup]                    // the newest comparison; any goroutine may read it
	comparison    *comparison
}

// compare begins a comparison, unless one runs, or is fresh and younger than maxAge. It publishes the result of a finished one.
func (w *backupWatch) compare(ctx context.Context, maxAge time.Duration) {
	if w.compareBackup == nil {
		return
	}
	if c := w.comparison; c != nil {
		if !wait.Closed(c.done) {
			if time.Since(c.began) > backupPatience { // a destination that hangs must not block the recovery
				w.backup.CompareAndSwap(backupUncompared, backupUnread)
			}
			return
		}
		w.backup.Store(c.result)
		freshFor := min(max(c.took*refreshFactor, minRefresh), maxAge)
		if time.Since(c.began) < freshFor {
			return
		}
	}
	ix := w.store.Index()
	c := &comparison{began: time.Now(), done: make(chan struct{})}
	own := DataExtent{Cluster: w.Self().Cluster, Store: ix.Identity().Store, Revision: ix.Rev, Position: ix.End.Position}
	own.Lineage, own.Unapplied = ix.Lineage(), w.log.Unapplied()
	w.comparison = c
	go func() {
		defer close(c.done)
		ctx, cancel := context.WithTimeout(ctx, backupTimeout)
		defer cancel()
		c.result = w.compareBackup(ctx, own)
		c.took = time.Since(c.began)
	}()
}

// compareNow publishes a comparison for an order to recover. An earlier result does not count.
func (w *backupWatch) compareNow(ctx context.Context) {
	if w.compareBackup == nil {
		return
	}
	w.compare(ctx, 0)
	select {
	case <-w.comparison.done:
		w.backup.Store(w.comparison.result)
	case <-time.After(backupPatience):
		w.backup.Store(backupUnread)
	case <-ctx.Done():
		w.backup.Store(backupUnread)
	}
}

// forgetComparison is called while the member has a leader, and so gets new data.
func (w *backupWatch) forgetComparison() {
	w.comparison = nil
	if w.compareBackup != nil {
		w.backup.Store(backupUncompared)
		w.conditions.Clear(condition.NewerBackup)
	}
}

// reportBackup keeps the condition newer_backup on the member that the advice names.
func (w *backupWatch) reportBackup(outage selfmanage.Outage) {
	if b := outage.Backup; outage.Newest == w.Self().Member && b.GetNewer() != "" {
		w.conditions.Set(condition.Condition{
			Name: condition.NewerBackup, Text: "the server finds no quorum, and the backup is newer than every member that responds: " + b.Newer, Plan: outage.Plan,
		})
		return
	}
	w.conditions.Clear(condition.NewerBackup)
}
