package cluster

import (
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// checkVolume refuses the data directory of another member. With --peers the server is parked, so that the others can say why.
func (c *Cluster) checkVolume(ix *mvcc.Index) error {
	id := c.Self()
	owner := ix.MemberByID(id.Member)
	if owner == nil || c.flags.ForceNewCluster || !c.isAnother(owner, ix) {
		return nil
	}
	why := condition.Condition{
		Name: condition.WrongVolume,
		Text: fmt.Sprintf("this volume is %s's: %s has the data of the member %[1]s, and this server is %[3]s", owner.Name, c.flags.DataDir, c.flags.Name),
		Remedy: fmt.Sprintf("Stop this server, give the volume back to %s, and start this server with its own. "+
			"If %[1]s has its volume and this is a copy, empty the data directory instead", owner.Name),
	}
	if c.manager == nil {
		return why
	}
	return park(&peerspb.State{
		Phase: peerspb.State_MISPLACED, Name: c.flags.Name, PeerUrls: c.manager.ownURLs, Cluster: id.Cluster, VolumeOf: owner.Name,
	}, why)
}

// isAnother reports whether the flags describe another server than the owner of the data. A member may get a new name, or new URLs, or
// both. So it is not enough that they differ: the flags must be those of a server that exists beside the owner.
func (c *Cluster) isAnother(owner *mvcc.Member, ix *mvcc.Index) bool {
	urls := c.flags.AdvertisePeerURLs.Strings()
	isHere := func(m *mvcc.Member) bool {
		return slices.ContainsFunc(m.PeerURLs, func(url string) bool { return slices.Contains(urls, url) })
	}
	if owner.Name == "" || owner.Name == c.flags.Name || isHere(owner) {
		return false
	}
	if c.manager != nil && c.manager.peers.Rank(owner.Name) >= 0 {
		return true
	}
	return slices.ContainsFunc(ix.Members(), func(m *mvcc.Member) bool { return c.hasOwnName(m) && isHere(m) })
}
