package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
	"github.com/keelson-io/keelson/internal/storage/datadir"
	"github.com/keelson-io/keelson/internal/storage/headroom"
	"github.com/keelson-io/keelson/server/peer"
)

// This file has what a member with --peers does while it knows no leader, and the ways in which such a member begins again.

// Restart is the error of a member with --peers that must be closed and opened again. It is no failure.
type Restart struct {
	// Force is set if the operator has ordered this member to recover.
	Force bool
	// blank is set if the member never got an entry.
	blank bool
	// damaged is set if the member cannot run on its data.
	damaged bool
	// parked is set if the server must wait for the operator first.
	parked *parked
	why    string
}

func (r *Restart) Error() string { return r.why }

var errFormer = &Restart{why: "this member was removed from the cluster"}

// prepare reads the notes of the member directory, before the log is opened. It returns a Restart if the member must not run.
func (m *manager) prepare(ctx context.Context, o raft.Options) (err error) {
	m.loadNotes()
	if m.restoredAlone, err = datadir.Exists(datadir.Alone.In(m.flags.DataDir)); err != nil {
		return err
	}
	if !m.recovering {
		if m.recovering, err = m.resumesRecovery(ctx, raft.IsForcing(o.Dir)); err != nil {
			return err
		}
	}
	if err := m.checkSuperseded(ctx, o); err != nil || !m.recovering {
		return err
	}
	// Clients of a history that is given up have seen its revisions.
	ahead := max(m.revived.GetRevision()-m.revived.GetOwn().GetRevision(), 0)
	m.flags.ForceNewCluster = true
	m.flags.ForceNewClusterBump = cmp.Or(m.flags.ForceNewClusterBump, uint64(headroom.Revisions+ahead))
	return nil
}

// markRemoved records that this member was removed, and returns errFormer.
func (m *manager) markRemoved() error {
	if err := m.flags.NoteRemoval(); err != nil {
		return err
	}
	return errFormer
}

// afterClose leaves the data directory as the reason for the stop requires. An entry that has arrived since keeps a blank member's store.
func (m *manager) afterClose() error {
	switch restart, _ := errors.AsType[*Restart](m.ended()); {
	case restart == errFormer:
		return m.flags.NoteRemoval()
	case restart != nil && restart.blank && m.log.Applied() == 0:
		return m.flags.Discard()
	}
	return nil
}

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
	all := slices.Clone(m.peers)
	add := func(name string, urls []string) {
		if len(urls) > 0 && !slices.ContainsFunc(all, func(p selfmanage.Peer) bool { return slices.Contains(urls, p.URL) }) {
			all = append(all, selfmanage.Peer{Name: name, URL: urls[0]})
		}
	}
	ix := m.store.Index()
	self := m.Self().Member
	add(m.flags.Name, m.ownURLs)
	for _, x := range slices.Concat(ix.Members(), ix.RemovedMembers()) {
		if x.ID != self && m.log.Configured(x.ID) {
			add(x.Name, m.currentURLs(x.PeerURLs))
		}
	}
	return all
}

// withoutLeader finds out why there is no leader, once an election would have ended.
func (m *manager) withoutLeader(ctx context.Context) {
	if m.leaderlessSince.IsZero() {
		m.leaderlessSince = time.Now()
	}
	lasted := time.Since(m.leaderlessSince)
	if lasted < m.leaderTimeout() {
		return
	}
	m.compare(ctx, backupRefresh)
	survey, own, err := m.surveyAll(ctx)
	if leader, _, _, _ := m.log.Leader(); err != nil || leader != 0 || ctx.Err() != nil {
		return
	}
	if slices.ContainsFunc(survey, func(a selfmanage.Answer) bool { return a.State.GetCallerRemoved() && a.State.Leader != 0 }) {
		m.leaveUnlessForked(ctx, survey)
	}
	switch {
	case lasted < QuietTime || isClosed(m.gone):
	case own.LastIndex == 0:
		m.end(&Restart{blank: true, why: "this member never got its data, and has no leader"})
	default:
		outage := m.outage(survey)
		if m.advice.Due(outage.Advice) {
			m.logger.Warn(outage.Advice)
		}
		m.reportBackup(outage)
	}
}

// outage is like Survey.Outage, but names nobody while another member restarts to recover. Two recoveries would make two clusters.
func (m *manager) outage(survey selfmanage.Survey) selfmanage.Outage {
	url := m.recoverer.Load()
	if url == nil || slices.ContainsFunc(survey, func(a selfmanage.Answer) bool { return a.URL == *url && a.State != nil }) {
		outage := survey.Outage(m.Self().Cluster)
		if m.pair != nil && m.pair.isPair() && outage.Newest != 0 {
			outage.Lossy = true
			outage.Advice += ". In a pair the other member may have gone on alone, so the command needs --accept-loss"
		}
		return outage
	}
	return selfmanage.Outage{Advice: fmt.Sprintf("the member at %s has accepted keelson member recover, and does not answer yet. "+
		"Wait for it, or start it if it has stopped. Only if it is gone for good, restart this server", *url)}
}

func noteRecovery(o datadir.Dirs) error {
	if err := datadir.WriteFile(datadir.Recovering.In(o.DataDir), []byte("This member has accepted keelson member recover. Its next start with --peers goes on with that.\n")); err != nil {
		return errors.Join(fmt.Errorf("note the order: %w", err), forgetRecovery(o))
	}
	return nil
}

func forgetRecovery(o datadir.Dirs) error { return datadir.Remove(datadir.Recovering.In(o.DataDir)) }

// resumesRecovery reports whether a start must go on with a recovery that a stop has interrupted. begun is set if the Raft log may have
// been changed. Any time may have passed, so the others may have a leader again. Going on would then make a second cluster.
func (m *manager) resumesRecovery(ctx context.Context, begun bool) (bool, error) {
	if ordered, err := datadir.Exists(datadir.Recovering.In(m.flags.DataDir)); err != nil || !ordered && !begun {
		return false, err
	}
	survey := surveyor{m.dialing, new(peerspb.HelloRequest)}.ask(ctx, m.peers, &peerspb.State{PeerUrls: m.ownURLs})
	i := slices.IndexFunc(survey, func(a selfmanage.Answer) bool { return a.State.GetLeader() != 0 })
	switch {
	case i < 0:
		return true, ctx.Err()
	case begun:
		return false, fmt.Errorf("this member was stopped while it became a cluster of its own, and now %v, which has a leader. "+
			"To join that cluster, move this server's data away. To go on with these data instead, stop the other servers and move theirs away", survey[i])
	}
	m.logger.Warn("the order to recover is dropped, because the cluster has a leader again", "says", survey[i].Name)
	return false, forgetRecovery(m.flags.Dirs)
}

// handleOrder answers "keelson member recover", and refuses "keelson member accept".
func (m *manager) handleOrder(ctx context.Context, order datadir.Order) {
	order, preview := order.Previewed()
	survey, own, refusal := m.mayRecover(ctx, order)
	if preview {
		state := ""
		if refusal == nil {
			state = m.outage(survey).Advice
		}
		if err := datadir.AnswerPreview(m.flags.DataDir, state, refusal); err != nil {
			m.logger.Error("the preview cannot be answered", "error", err)
		}
		return
	}
	if refusal == nil {
		refusal = m.announceRecovery(ctx, survey, own)
	}
	if refusal == nil {
		refusal = noteRecovery(m.flags.Dirs)
	}
	if err := datadir.AnswerOrder(m.flags.DataDir, refusal); err != nil {
		m.logger.Error("the order to recover cannot be answered, and is not carried out", "error", errors.Join(err, forgetRecovery(m.flags.Dirs)))
		return
	}
	if refusal != nil {
		m.logger.Warn("the order is refused", "reason", refusal.Error())
		return
	}
	m.end(&Restart{Force: true, why: "the operator has ordered this member to recover the cluster"})
}

var errHasLeader = errors.New("the cluster has a leader, and needs no recovery")

// mayRecover returns an error unless this member may recover. Otherwise it returns the survey that shows so, and its own state in it.
func (m *manager) mayRecover(ctx context.Context, order datadir.Order) (selfmanage.Survey, *peerspb.State, error) {
	if order == datadir.Accept {
		return nil, nil, errors.New("this member is not superseded, so there is no loss to accept")
	}
	if leader, _, _, _ := m.log.Leader(); leader == 0 && order == datadir.Recover {
		m.compareNow(ctx) // before the survey, which must be recent
	}
	survey, own, err := m.surveyAll(ctx)
	switch leader, _, _, _ := m.log.Leader(); {
	case err != nil:
		return nil, nil, err
	case leader != 0 || own.Leader != 0:
		return nil, nil, errHasLeader
	}
	switch outage := m.outage(survey); {
	case outage.Newest != own.Member:
		return nil, nil, fmt.Errorf("this member must not recover: %s", outage.Advice)
	case outage.Lossy && order != datadir.RecoverWithLoss:
		return nil, nil, fmt.Errorf("this member recovers only with --accept-loss: %s", outage.Advice)
	}
	return survey, own, nil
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
			return fmt.Errorf("%v. It has just answered, so try again", a)
		}
	}
	return nil
}

// surveyMembers is Cluster.fetchMembers for a member with --peers.
func (m *manager) surveyMembers(ctx context.Context) (*peer.ClusterView, error) {
	id := m.Self()
	var newest *peerspb.State
	for _, a := range m.surveyor().ask(ctx, m.peers, &peerspb.State{PeerUrls: m.ownURLs}) {
		if s := a.State; s.GetCluster() == id.Cluster && len(s.Members) > 0 && s.Term >= newest.GetTerm() {
			newest = s
		}
	}
	if newest == nil {
		return nil, errNoMemberList
	}
	return &peer.ClusterView{Cluster: id.Cluster, Origin: id.Origin, Members: etcdMembers(newest.Members)}, nil
}
