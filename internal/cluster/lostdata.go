package cluster

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func (c *Cluster) hasPublished(id uint64) bool {
	m := c.store.Index().MemberByID(id)
	return m != nil && start.CheckUnpublished(m.Member) != nil
}

// reportedDataLoss is called when another member reports that this server has lost its Raft entries. This server's check at startup
// missed the loss, because the reporting member was unreachable then. That member has rejected all of this server's messages since.
func (c *Cluster) reportedDataLoss(by uint64) {
	if c.publishing.Load() {
		return // the refused call is from before the first entry, and this server's own URLs have overtaken it
	}
	c.end(fmt.Errorf("member %x %w (as member %x says)", c.Self().Member, start.ErrBootstrapped, by))
}

// checkEmptyRaftLog returns an error if the Raft log has no entry, as after a restore, and this server has lost its data. It asks the
// other founders (initial members) whether this server has run before or was removed. The check passes if no founder answers.
func (c *Cluster) checkEmptyRaftLog(ctx context.Context, self raft.Identity, ix *mvcc.Index) error {
	if !c.log.AwaitsFirstEntry() {
		return nil
	}
	founders := c.known() // a new initial member has no data, so these URLs come from the flags
	if members := ix.Members(); len(members) > 0 {
		founders = map[uint64][]string{}
		for _, m := range members {
			founders[m.ID] = m.PeerURLs
		}
	}
	var others []*pb.Member
	for id, urls := range founders {
		if c.manager != nil {
			urls = c.manager.currentURLs(urls)
		}
		if id != self.Member && len(urls) > 0 {
			others = append(others, &pb.Member{PeerURLs: urls})
		}
	}
	return start.LostData(self, founders[self.Member], AskMembers(ctx, c.dialing, others))
}
