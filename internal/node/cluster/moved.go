package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file lets members find each other through --peers when the peer URLs in the log are out of date. The rules M1 to M4 are in
// internal/rules/selfmanage/DESIGN.md.

func (m *manager) lists(url string) bool {
	return slices.ContainsFunc(m.peers, func(p selfmanage.Peer) bool { return p.URL == url })
}

// hasMoved reports whether --peers has another URL for this member than the log.
func (m *manager) hasMoved(ix *mvcc.Index) bool {
	self := ix.MemberByID(m.Self().Member)
	return self != nil && m.peers.Rank(m.flags.Name) >= 0 && !slices.Contains(self.PeerURLs, m.ownURLs[0])
}

// noteMove implements rule M1. It must run before the first connection.
func (m *manager) noteMove(ix *mvcc.Index) {
	if !m.hasMoved(ix) {
		return
	}
	self := ix.MemberByID(m.Self().Member)
	gone := slices.Concat(ix.RemovedMembers(), ix.Members())
	if slices.ContainsFunc(ix.Members(), func(x *mvcc.Member) bool { return x != self && slices.ContainsFunc(x.PeerURLs, m.lists) }) {
		gone = []*mvcc.Member{self}
	} else {
		m.onlyListed.Store(true)
	}
	m.logger.Info("this member has a new peer URL, and looks for the others through --peers", "was", self.PeerURLs, "now", m.ownURLs[0])
	m.leaveBehind(gone)
}

// leaveBehind notes the URLs of these members that --peers lacks.
func (m *manager) leaveBehind(gone []*mvcc.Member) {
	err := m.changeNotes(func(n *peerspb.Notes) {
		for _, x := range gone {
			n.LeftBehind = slices.DeleteFunc(n.LeftBehind, func(url string) bool { return slices.Contains(x.PeerURLs, url) })
			n.LeftBehind = append(n.LeftBehind, slices.DeleteFunc(slices.Clone(x.PeerURLs), m.lists)...)
		}
	})
	if err != nil {
		m.logger.Warn("the old peer URLs cannot be noted", "error", err)
	}
}

// inheritURLs sets manager.inherited. The log of a starting member may lack an earlier move: the member was down, or was killed before it
// had saved the commit index.
func (m *manager) inheritURLs(ctx context.Context) error {
	for wait.Sleep(ctx, busyInterval) && !isClosed(m.gone) {
		if leader, _, _, _ := m.log.Leader(); leader == 0 {
			continue
		}
		if ix, err := m.store.Linearizable(ctx); err == nil {
			m.inherited.Store(new(ix.Members()))
			break
		}
	}
	return nil
}

// finishMove completes noteMove, once this member has caught up.
func (m *manager) finishMove() {
	if all := m.inherited.Load(); all != nil && m.onlyListed.Load() {
		m.leaveBehind(*all)
		m.onlyListed.Store(false)
		m.connect(m.store.Index())
	}
}

// connectedAt returns the URL of --peers at which a connected member is reached, or "". A connection outlives a change of the URLs in the
// log. That is wanted after "member update", until the member restarts. So the result is "" unless the member's URLs are inherited.
func (m *manager) connectedAt(x *mvcc.Member) string {
	all := m.inherited.Load()
	if all == nil || !slices.ContainsFunc(*all, func(y *mvcc.Member) bool { return y.ID == x.ID && slices.Equal(y.PeerURLs, x.PeerURLs) }) {
		return ""
	}
	for _, url := range m.connections().URLs(x.ID) {
		if url = strings.TrimSuffix(url, "/"); m.lists(url) { // see move for that spelling
			return url
		}
	}
	return ""
}

// currentURLs returns the URLs without those that the members have left behind.
func (m *manager) currentURLs(urls []string) []string {
	onlyListed := m.onlyListed.Load() // first, because finishMove clears it last
	old := m.notes.Load().GetLeftBehind()
	return slices.DeleteFunc(slices.Clone(urls), func(url string) bool { return (onlyListed || slices.Contains(old, url)) && !m.lists(url) })
}

// newURL returns the URL of --peers that replaces a member's URLs, or "". The caller holds mu.
func (m *manager) newURL(id uint64, urls []string) string {
	if url := m.foundAt[id]; url != "" {
		return url
	}
	if x := m.store.Index().MemberByID(id); x != nil && len(urls) > 0 && len(m.currentURLs(urls)) == 0 {
		if rank := m.peers.Rank(x.Name); rank >= 0 {
			return m.peers[rank].URL
		}
	}
	return ""
}

// routes returns the URLs at which this member calls the others. The caller holds mu.
func (c *Cluster) routes() map[uint64][]string {
	m := c.manager
	if m == nil {
		return c.addresses.urls
	}
	routes := map[uint64][]string{}
	for id, urls := range c.addresses.urls {
		if url := m.newURL(id, urls); url != "" {
			routes[id] = []string{url}
		} else if urls = m.currentURLs(urls); len(urls) > 0 {
			routes[id] = urls
		}
	}
	return routes
}

// relocate implements rule M2.
func (m *manager) relocate(h selfmanage.History, survey selfmanage.Survey) {
	ix := m.store.Index()
	m.mu.Lock()
	before := m.foundAt
	known := maps.Clone(m.addresses.urls)
	m.mu.Unlock()
	found := map[uint64]string{}
	for _, x := range ix.Members() {
		url := before[x.ID]
		if x.ID != h.Member && m.ActiveSince(x.ID).IsZero() {
			url = ""
			if i := slices.IndexFunc(survey, func(a selfmanage.Answer) bool { return h.Shares(a) && a.State.Member == x.ID && m.lists(a.URL) }); i >= 0 {
				url = survey[i].URL
			}
		} else if url == "" {
			url = m.connectedAt(x)
		}
		// The member may have announced URLs that this log does not have yet, and that it has left again.
		if url != "" && (!slices.Contains(x.PeerURLs, url) || !slices.Contains(known[x.ID], url)) {
			found[x.ID] = url
		}
	}
	m.foundMoved.Store(slices.ContainsFunc(survey, func(a selfmanage.Answer) bool { return h.Shares(a) && a.State.CallerUrl == m.ownURLs[0] }))
	if !maps.Equal(found, before) {
		m.mu.Lock()
		m.foundAt = found
		m.mu.Unlock()
		m.connect(ix)
	}
}

// callerURL returns the URL of --peers at which this member calls another, if that is not the URL in the log.
func (m *manager) callerURL(id uint64) string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.newURL(id, m.addresses.urls[id])
}

// updateMovedURLs implements rule M3. The caller holds membersLock.
func (m *manager) updateMovedURLs(ctx context.Context) error {
	for _, x := range m.store.Index().Members() {
		url := m.callerURL(x.ID)
		if ix := m.store.Index(); x.ID == m.Self().Member {
			if url = ""; m.hasMoved(ix) && (m.foundMoved.Load() || len(ix.Members()) == 1) {
				url = m.ownURLs[0]
			}
		}
		if url == "" || slices.Contains(x.PeerURLs, url) {
			continue
		}
		if err := m.move(ctx, x, url); err != nil {
			return fmt.Errorf("record the new peer URL of %s: %w", x.Name, err)
		}
	}
	return nil
}

// move records a member's new URL. Members may have exchanged their URLs, and the log never has one twice. So the member that had the
// URL first gets another spelling of it, until its own turn comes.
func (m *manager) move(ctx context.Context, x *mvcc.Member, url string) error {
	for _, holder := range m.store.Index().Members() {
		if !slices.Contains(holder.PeerURLs, url) {
			continue
		}
		if _, err := m.Change(ctx, &mvcc.UpdateMember{ID: holder.ID, PeerURLs: []string{url + "/"}}); err != nil {
			return err
		}
	}
	m.logger.Info("recording a member's new peer URL", "name", x.Name, "member", fmt.Sprintf("%x", x.ID), "was", x.PeerURLs, "now", url)
	_, err := m.Change(ctx, &mvcc.UpdateMember{ID: x.ID, PeerURLs: []string{url}})
	return err
}
