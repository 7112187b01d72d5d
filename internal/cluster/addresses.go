package cluster

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// addresses holds the peer URLs that this member uses to reach the other members.
type addresses struct {
	// urls maps member IDs to the peer URLs in the log. Until the log lists members, the URLs come from the flags or from another
	// member. The map is nil while no URLs are known.
	urls map[uint64][]string
	// claims holds the URLs that members report for themselves. A claim is kept until the local log has the entry that set these URLs.
	claims map[uint64]peerLocation
	// dropped has a key for each removed member. The value is false while that member stays connected.
	// links.dropPeer sets the value to true when it is time to disconnect the member.
	dropped map[uint64]bool
	// position is the log position of the newest mvcc.Index that the update method has received.
	position int64
}

// peerLocation is a member's peer URLs, with the position of the entry that set them.
type peerLocation struct {
	urls     []string
	position int64
}

// maxClaims limits the size of addresses.claims, because anybody who reaches the peer port can claim to be a member.
const maxClaims = 64

// recordClaim stores the URLs that a member reports for itself, if they are newer than the known URLs.
// It reports whether the member's URLs changed.
//
// A member's URLs may have changed while this server was down. Without the claim, this server would reply to the old URLs, and would
// never receive the entry with the new URLs. The member may even have joined in that time, and may now be the leader.
// So this function also accepts a sender that the local log does not list. The position in that sender's claim must be after the end
// of the local log.
func (a *addresses) recordClaim(ix *mvcc.Index, id uint64, w peerLocation) bool {
	m := ix.MemberByID(id)
	_, met := a.urls[id]
	switch {
	case ix.Removed(id), m == nil && len(ix.Members()) == 0 && !met:
		return false // the sender was removed, or is unknown
	case m == nil && len(ix.Members()) > 0 && (w.position <= ix.End.Position || len(a.claims) >= maxClaims):
		return false // probably not a member
	case m != nil && m.Position() >= w.position, a.claims[id].position >= w.position:
		return false
	}
	a.claims[id] = w
	moved := !slices.Equal(a.urls[id], w.urls)
	if a.urls != nil {
		a.urls[id] = w.urls
	}
	return moved
}

// seed sets the URLs from the member list of another server.
func (a *addresses) seed(members []*pb.Member) {
	a.urls = map[uint64][]string{}
	for _, m := range members {
		a.urls[m.ID] = m.PeerURLs
		if w, ok := a.claims[m.ID]; ok {
			a.urls[m.ID] = w.urls // a member knows its own URLs best
		}
	}
}

// update sets the URLs from the index. It returns each newly removed member once, for the caller to disconnect later.
//
// Raft may need the vote of a removed member to commit the removal. So this server keeps the member's URLs, even across a restart,
// until the member leaves Raft's configuration. The member stays connected a little longer, so that it can answer pending requests
// and learn of its removal.
func (a *addresses) update(ix *mvcc.Index, configured func(id uint64) bool) (removed []uint64) {
	if ix.End.Position < a.position {
		return nil // an earlier call already received a newer mvcc.Index
	}
	a.position = ix.End.Position
	if len(ix.Members()) == 0 {
		return nil
	}
	urls := map[uint64][]string{}
	for _, m := range ix.Members() {
		urls[m.ID] = m.PeerURLs
		if w := a.claims[m.ID]; w.position > m.Position() {
			urls[m.ID] = w.urls
		} else {
			delete(a.claims, m.ID)
		}
	}
	for id, w := range a.claims {
		switch {
		case ix.MemberByID(id) != nil:
		case !ix.Removed(id) && w.position > ix.End.Position:
			urls[id] = w.urls
		default:
			delete(a.claims, id)
		}
	}
	for _, m := range ix.RemovedMembers() {
		at, connected := a.urls[m.ID]
		if len(m.PeerURLs) > 0 {
			at = m.PeerURLs
		}
		dropped, scheduled := a.dropped[m.ID]
		if len(at) == 0 || !configured(m.ID) && (!connected || dropped) {
			continue
		}
		urls[m.ID] = at
		if !scheduled || dropped {
			a.dropped[m.ID] = false
			removed = append(removed, m.ID)
		}
	}
	a.urls = urls
	return removed
}
