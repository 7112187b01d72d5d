package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file lets members find each other through --peers when the peer URLs in the log are out of date. See "New peer URLs" in
// server/selfmanage/DESIGN.md.

// A router knows where the members of a managed cluster are.
type router struct {
	*replica
	links  *links
	member member
	book   *notebook

	// foundAt has the URL of --peers at which a member answers, if the log has another. The map is replaced, never changed.
	foundAt atomic.Pointer[map[uint64]string]
	// foundMoved is set while another member reaches this one at a URL that the log lacks.
	foundMoved atomic.Bool
	// onlyListed is set from a start at which all members have moved, until the notes have all their old URLs.
	onlyListed atomic.Bool
	// inherited has the members as they were when this one first caught up with a leader. It is nil until then.
	inherited atomic.Pointer[[]*mvcc.Member]
}

func (r *router) lists(url string) bool {
	return slices.ContainsFunc(r.flags.Peers(), func(p selfmanage.Peer) bool { return p.URL == url })
}

// hasMoved reports whether --peers has another URL for this member than the log.
func (r *router) hasMoved(ix *mvcc.Index) bool {
	self := ix.MemberByID(r.Self().Member)
	return self != nil && r.flags.Peers().Rank(r.flags.Name) >= 0 && !slices.Contains(self.PeerURLs, r.flags.ownURLs()[0])
}

// noteMove notes the old URL of a member that has moved, so that nobody calls that URL again. It must run before the first connection.
//
// If --peers has no other member's URL either, this server may be part of a clone, and the original cluster may run at the old URLs. Both
// have the same IDs, so their Raft messages would mix. All old URLs are left behind then.
func (r *router) noteMove(ix *mvcc.Index) {
	if !r.hasMoved(ix) {
		return
	}
	self := ix.MemberByID(r.Self().Member)
	gone := slices.Concat(ix.RemovedMembers(), ix.Members())
	hasStayed := func(x *mvcc.Member) bool { return x != self && slices.ContainsFunc(x.PeerURLs, r.lists) }
	if slices.ContainsFunc(ix.Members(), hasStayed) {
		gone = []*mvcc.Member{self}
	} else {
		r.onlyListed.Store(true)
	}
	r.logger.Info("this member has a new peer URL, and looks for the others through --peers", "was", self.PeerURLs, "now", r.flags.ownURLs()[0])
	r.leaveBehind(gone)
}

// leaveBehind notes the URLs of these members that --peers lacks.
func (r *router) leaveBehind(gone []*mvcc.Member) {
	err := r.book.change(func(n *peerspb.Notes) {
		for _, x := range gone {
			n.LeftBehind = slices.DeleteFunc(n.LeftBehind, func(url string) bool { return slices.Contains(x.PeerURLs, url) })
			n.LeftBehind = append(n.LeftBehind, slices.DeleteFunc(slices.Clone(x.PeerURLs), r.lists)...)
		}
	})
	if err != nil {
		r.logger.Warn("the old peer URLs cannot be recorded", "error", err)
	}
}

// inheritURLs sets router.inherited. The log of a starting member may lack an earlier move: the member was down, or was killed before it
// had saved the commit index.
func (r *router) inheritURLs(ctx context.Context) error {
	for wait.Sleep(ctx, busyInterval) && r.member.ended() == nil {
		if leader, _, _, _ := r.log.Leader(); leader == 0 {
			continue
		}
		if ix, err := r.store.Linearizable(ctx); err == nil {
			r.inherited.Store(new(ix.Members()))
			break
		}
	}
	return nil
}

// finishMove completes noteMove, once this member has caught up.
func (r *router) finishMove() {
	if all := r.inherited.Load(); all != nil && r.onlyListed.Load() {
		r.leaveBehind(*all)
		r.onlyListed.Store(false)
		r.links.connect(r.store.Index())
	}
}

// connectedAt returns the URL of --peers at which a connected member is reached, or "". A connection outlives a change of the URLs in the
// log. That is wanted after "member update", until the member restarts. So the result is "" unless the member's URLs are inherited.
func (r *router) connectedAt(x *mvcc.Member) string {
	all := r.inherited.Load()
	if all == nil || !slices.ContainsFunc(*all, func(y *mvcc.Member) bool { return y.ID == x.ID && slices.Equal(y.PeerURLs, x.PeerURLs) }) {
		return ""
	}
	for _, url := range r.links.connections().URLs(x.ID) {
		if url = strings.TrimSuffix(url, "/"); r.lists(url) { // see move for that spelling
			return url
		}
	}
	return ""
}

// currentURLs returns the URLs without those that the members have left behind.
func (r *router) currentURLs(urls []string) []string {
	onlyListed := r.onlyListed.Load() // first, because finishMove clears it last
	old := r.book.notes.Load().GetLeftBehind()
	return slices.DeleteFunc(slices.Clone(urls), func(url string) bool { return (onlyListed || slices.Contains(old, url)) && !r.lists(url) })
}

// newURL returns the URL of --peers that replaces a member's URLs, or "".
func (r *router) newURL(id uint64, urls []string) string {
	if url := (*r.foundAt.Load())[id]; url != "" {
		return url
	}
	if x := r.store.Index().MemberByID(id); x != nil && len(urls) > 0 && len(r.currentURLs(urls)) == 0 {
		return r.flags.listedURL(x.Name)
	}
	return ""
}

// routes implements links.routes.
func (r *router) routes(known map[uint64][]string) map[uint64][]string {
	routes := map[uint64][]string{}
	for id, urls := range known {
		if url := r.newURL(id, urls); url != "" {
			routes[id] = []string{url}
		} else if urls = r.currentURLs(urls); len(urls) > 0 {
			routes[id] = urls
		}
	}
	return routes
}

// relocate calls a member that is not connected at the URL of --peers where it has answered. The answer must have the member's ID and this
// history, because a server of another history may have the same ID.
func (r *router) relocate(h selfmanage.History, survey selfmanage.Survey) {
	ix := r.store.Index()
	before, known := *r.foundAt.Load(), r.links.known()
	found := map[uint64]string{}
	for _, x := range ix.Members() {
		url := before[x.ID]
		if x.ID != h.Member && r.links.ActiveSince(x.ID).IsZero() {
			url = ""
			if i := slices.IndexFunc(survey, func(a selfmanage.Answer) bool { return h.Shares(a) && a.State.Member == x.ID && r.lists(a.URL) }); i >= 0 {
				url = survey[i].URL
			}
		} else if url == "" {
			url = r.connectedAt(x)
		}
		// The member may have announced URLs that this log does not have yet, and that it has left again.
		if url != "" && (!slices.Contains(x.PeerURLs, url) || !slices.Contains(known[x.ID], url)) {
			found[x.ID] = url
		}
	}
	r.foundMoved.Store(slices.ContainsFunc(survey, func(a selfmanage.Answer) bool { return h.Shares(a) && a.State.CallerUrl == r.flags.ownURLs()[0] }))
	if !maps.Equal(found, before) {
		r.foundAt.Store(&found)
		r.links.connect(ix)
	}
}

// callerURL returns the URL of --peers at which this member calls another, if that is not the URL in the log.
func (r *router) callerURL(id uint64) string { return r.newURL(id, r.links.known()[id]) }

// updateMovedURLs records the members' new URLs in the log. The leader records its own only once another member reaches it there, or if it
// is alone. A wrong --peers on the leader would otherwise cut it off. The caller holds membersLock.
func (r *router) updateMovedURLs(ctx context.Context) error {
	for _, x := range r.store.Index().Members() {
		url := r.callerURL(x.ID)
		if ix := r.store.Index(); x.ID == r.Self().Member {
			url = ""
			confirmed := r.foundMoved.Load() || len(ix.Members()) == 1
			if r.hasMoved(ix) && confirmed {
				url = r.flags.ownURLs()[0]
			}
		}
		if url == "" || slices.Contains(x.PeerURLs, url) {
			continue
		}
		if err := r.move(ctx, x, url); err != nil {
			return fmt.Errorf("record the new peer URL of %s: %w", x.Name, err)
		}
	}
	return nil
}

// move records a member's new URL. Members may have exchanged their URLs, and the log never has one twice. So the member that had the
// URL first gets another spelling of it, until its own turn comes.
func (r *router) move(ctx context.Context, x *mvcc.Member, url string) error {
	for _, holder := range r.store.Index().Members() {
		if !slices.Contains(holder.PeerURLs, url) {
			continue
		}
		if _, err := r.member.Change(ctx, &mvcc.UpdateMember{ID: holder.ID, PeerURLs: []string{url + "/"}}); err != nil {
			return err
		}
	}
	r.logger.Info("recording a member's new peer URL", "name", x.Name, "member", fmt.Sprintf("%x", x.ID), "was", x.PeerURLs, "now", url)
	_, err := r.member.Change(ctx, &mvcc.UpdateMember{ID: x.ID, PeerURLs: []string{url}})
	return err
}
