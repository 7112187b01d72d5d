package cluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file is for a server that has founded an empty store. It may be a member of a cluster, and have lost its data while the members
// with data were down. Its flags then give it the old IDs, and only a call of those members reveals the mistake. There are two proofs:
//
//   - A member with data calls, although this store has never had another member.
//   - The caller has published its client URLs, but a later linearizable read of this store shows neither those URLs nor its removal.
//     So the caller has applied an entry that this cluster has never committed. That shows two histories, but not their order.
//     The caller's data must therefore also have begun before this server's, by the clocks of both.
//
// A restored or forced store never gives way, because it is meant to replace the earlier one. A server with --peers needs no proof,
// because its IDs are random.

const (
	foundedText = "%d is the time in Unix milliseconds at which this server has begun without data. It gives way to a member of an earlier store.\n"
	calledText  = "A member of an earlier store has called this server. The server does not serve while this file exists.\n"
)

// NoteCall carries out start.NoteCall.
func NoteCall(dataDir string) error {
	path := datadir.Called.In(dataDir)
	if err := disk.MkdirAllSynced(filepath.Dir(path)); err != nil {
		return err
	}
	return datadir.WriteFile(path, []byte(calledText))
}

// loadBeginning reads c.began from the note Founded. A server that founds or joins a cluster writes that note first.
func (c *Cluster) loadBeginning(step start.Step) error {
	note := datadir.Founded.In(c.flags.DataDir)
	if c.flags.HasPeerPort && (step.Action == start.Found || step.Action == start.Join) {
		if err := datadir.WriteFile(note, fmt.Appendf(nil, foundedText, c.flags.Machine.Now().UnixMilli())); err != nil {
			return err
		}
	}
	text, err := os.ReadFile(note)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	_, _ = fmt.Sscan(string(text), &c.began) // a damaged note counts as none
	return err
}

// publishedSince implements peer.NetworkOptions.Published. Data without the note count as the oldest.
func (c *Cluster) publishedSince(self uint64) uint64 {
	if !c.hasPublished(self) {
		return 0
	}
	return max(c.began, 1)
}

// watchForEarlier prepares both proofs. A server that is alone listens on its peer port, until peerPort.bind takes the port over. It
// refuses all calls, because the port may lack the authentication of the client port.
func (c *Cluster) watchForEarlier(ctx context.Context, ix *mvcc.Index) error {
	switch {
	case c.began == 0:
		return nil
	case c.forcing != nil || c.manager != nil:
		return datadir.Remove(datadir.Founded.In(c.flags.DataDir))
	}
	c.strangers = make(chan uint64, 16)
	if !c.flags.HasPeerPort || c.needsPeerPort(ix) {
		return nil
	}
	var givingWay atomic.Bool // a sync.Once would be a lock that is held across a wait for the disk
	called := func(cluster uint64) {
		if cluster != c.Self().Cluster {
			return // a stray peer of another cluster must not stop this one
		}
		if already := givingWay.Swap(true); !already {
			c.giveWay(ctx, 0)
		}
	}
	refusal := status.Error(codes.Unavailable, c.flags.Name+" is the only member of its cluster")
	w, err := openWaiter(context.WithoutCancel(ctx), Options{Listen: c.port.listen, Logger: c.logger}, &Waiter{called: called}, refusal)
	if err != nil {
		c.logger.Warn("the peer port cannot be opened, so calls of an earlier cluster would go unnoticed", "error", err)
		return nil
	}
	c.port.unwatch = w.Close
	return nil
}

// noteStranger is called for each call of a member that has published its client URLs. Usually this member only lags if it lacks them.
func (c *Cluster) noteStranger(id, began uint64) {
	if began < c.began && !c.hasPublished(id) {
		select {
		case c.strangers <- id:
		default:
		}
	}
}

// checkStrangers makes the second proof. The calls are admitted meanwhile, because the read may need the caller for its quorum.
func (c *Cluster) checkStrangers(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case id := <-c.strangers:
			for _, err := c.store.Linearizable(ctx); err != nil; _, err = c.store.Linearizable(ctx) {
				if !wait.Sleep(ctx, memberRetry) {
					return nil
				}
			}
			if !c.hasPublished(id) && !c.store.Index().Removed(id) { // in this order, because the member may be removed meanwhile
				c.giveWay(ctx, time.Second) // the other founders are called too, and their reads need this member
			}
		}
	}
}

// giveWay keeps this server from serving after a restart, and stops it after a delay.
func (c *Cluster) giveWay(ctx context.Context, delay time.Duration) {
	var why error = &start.Transition{To: start.Beginning, Why: "a member of an earlier store calls this server"}
	if err := NoteCall(c.flags.DataDir); err != nil {
		why = fmt.Errorf("%v, so this member must not serve: %w", why, err)
	}
	wait.Sleep(ctx, delay)
	c.end(why)
}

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
