package cluster

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"
)

// nobody is an ID that no member has.
const nobody = 12345

// play runs the whole script. Each part ends with three voting members, unless its comment says otherwise.
func (c *cluster) play() {
	c.until("all to be listed as started", func(ctx context.Context) bool {
		started := 0
		for _, n := range c.nodes {
			r, err := n.MemberList(ctx, &pb.MemberListRequest{})
			for _, m := range r.GetMembers() {
				if err == nil && m.Name != "" {
					started++
				}
			}
		}
		return started == 9
	})
	c.awaitAllConnected()
	c.refusals()
	c.moveLeader()
	learner := c.addLearner()
	c.addVoters()
	c.learner(learner)
	c.removeLeader()
	c.withoutQuorum()
}

// refusals sends requests that leave the membership unchanged.
func (c *cluster) refusals() {
	leader, follower := c.awaitLeader()
	c.record(list("list", leader, false))
	c.record(list("list, linearizable, by a follower", follower, true))
	c.record(stat("status", leader))
	c.record(stat("status of a follower", follower))
	c.record(add("add no URLs", leader))
	c.record(add("add a URL without a port", leader, "http://127.0.0.1"))
	c.record(add("add a URL with a path", leader, "http://127.0.0.1:1/p"))
	c.record(add("add a URL and one of no scheme", leader, "http://127.0.0.1:1", "127.0.0.1:2"))
	c.record(add("add a member's URL", leader, follower.PeerURL))
	c.record(add("add a member's URL, by a follower", follower, leader.PeerURL))
	c.record(addLearner("add a member's URL as a learner", leader, follower.PeerURL))
	c.record(promote("promote nobody", leader, nobody))
	c.record(promote("promote nobody, by a follower", follower, nobody))
	c.record(promote("promote one that votes", leader, follower.id))
	c.record(promote("promote one that votes, by a follower", follower, follower.id))
	c.record(remove("remove nobody", leader, nobody))
	c.record(remove("remove nobody, by a follower", follower, nobody))
	c.record(update("update nobody", leader, nobody, "http://127.0.0.1:1"))
	c.record(update("update nobody to what are no URLs", leader, nobody, "bad"))
	c.record(update("update to another's URL", leader, follower.id, leader.PeerURL))
	c.record(update("update to its own URL, by a follower", follower, follower.id, follower.PeerURL))
	c.record(list("list after that", follower, true))
}

func (c *cluster) moveLeader() {
	leader, follower := c.awaitLeader()
	c.record(move("move the leader, by a follower", follower, follower.id))
	c.record(move("move the leader to nobody", leader, nobody))
	c.record(move("move the leader to itself", leader, leader.id))
	c.record(move("move the leader to a follower", leader, follower.id))
	if now, _ := c.awaitLeader(); now != follower {
		c.t.Errorf("the leader is %s, want %s", now.Name, follower.Name)
	}
	c.record(put("put after that", leader))
}

// addLearner adds a learner without starting it, and returns the new member.
func (c *cluster) addLearner() *pb.Member {
	leader, follower := c.awaitLeader()
	url := c.freeURL()
	c.awaitConnected(follower)
	added, ok := c.record(addLearner("add a learner, by a follower", follower, url)).(*pb.MemberAddResponse)
	if !ok {
		c.t.Fatal(c.lines[len(c.lines)-1])
	}
	learner := added.Member
	c.record(list("list with it", leader, true))
	c.record(addLearner("add a second learner", leader, c.freeURL()))
	// The next two calls must fail because of a duplicate peer URL, not because of a duplicate member ID. A member's ID is derived from
	// its URLs and the current time in seconds. Two members with the same URLs would get the same ID if added in the same second.
	// Each call therefore also passes a second, unused URL, which makes the ID unique.
	c.record(addLearner("add a second learner of its URL", leader, url, c.freeURL()))
	c.record(add("add a voter of its URL", follower, url, c.freeURL()))
	c.record(promote("promote what has not started", leader, learner.ID))
	c.record(promote("promote what has not started, by a follower", follower, learner.ID))
	c.record(move("move the leader to a learner", leader, learner.ID))
	c.record(update("update a learner to another's URL", leader, learner.ID, leader.PeerURL))
	return learner
}

// awaitConnected waits until n has been connected long enough to accept membership changes.
// To find out, it tries to add a member with a duplicate URL. The error is ErrUnhealthy until n is ready.
func (c *cluster) awaitConnected(n *node) {
	c.until("the members to be connected for long enough", func(ctx context.Context) bool {
		_, err := n.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{n.PeerURL}})
		return !errors.Is(rpctypes.Error(err), rpctypes.ErrUnhealthy)
	})
}

// addVoters adds two voters that never start, and removes them again.
func (c *cluster) addVoters() {
	leader, follower := c.awaitLeader()
	var added []*pb.Member
	for _, name := range []string{"add a voter", "add a second voter"} {
		resp, ok := c.record(add(name, leader, c.freeURL())).(*pb.MemberAddResponse)
		if !ok {
			c.t.Fatal(c.lines[len(c.lines)-1])
		}
		added = append(added, resp.Member)
	}
	c.record(add("add a third voter, when two have not started", leader, c.freeURL()))
	c.record(add("add a third voter, of the first's URL", leader, added[0].PeerURLs[0], c.freeURL()))
	c.record(remove("remove one that has started, when two have not", leader, follower.id))
	c.record(remove("remove nobody, when two have not started", leader, nobody))
	c.record(remove("remove one that has not started", leader, added[0].ID))
	c.record(remove("remove the other, by a follower", follower, added[1].ID))
	c.record(remove("remove one twice", leader, added[0].ID))
	c.record(update("update one removed", leader, added[0].ID, "http://127.0.0.1:1"))
	c.record(promote("promote one removed", leader, added[0].ID))
	c.record(list("list without them", follower, true))
}

// learner starts the learner, sends it requests, and promotes it. Four members vote afterwards.
func (c *cluster) learner(m *pb.Member) {
	n := c.join("m3", m.PeerURLs[0])
	c.until("the learner to follow", func(ctx context.Context) bool {
		r, err := n.Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
		return err == nil && r.Count == 1 && c.status(n).Leader != 0
	})
	leader, follower := c.awaitLeader()
	c.record(list("list with the learner started", follower, true))
	c.record(stat("learner: status", n))
	c.record(get("learner: get, serializable", n, true))
	c.record(get("learner: get", n, false))
	c.record(put("learner: put", n))
	c.record(list("learner: list", n, false))
	c.record(add("learner: add", n, "bad"))
	c.record(promote("learner: promote", n, n.id))
	c.record(move("learner: move the leader", n, n.id))
	c.record(grant("learner: grant a lease", n))
	c.record(watch("learner: watch", n))
	c.record(withRequireLeader(get("learner: get, serializable, with a leader", n, true)))
	c.record(keepAlive("learner: keep a lease alive", n))
	c.record(call{name: "learner: hash", node: n, do: func(ctx context.Context) (proto.Message, error) { return n.HashKV(ctx, &pb.HashKVRequest{}) }})
	c.record(call{name: "learner: alarms", node: n, do: func(ctx context.Context) (proto.Message, error) { return n.Alarm(ctx, &pb.AlarmRequest{}) }})
	c.record(call{name: "learner: defragment", node: n, do: func(ctx context.Context) (proto.Message, error) {
		return n.Defragment(ctx, &pb.DefragmentRequest{})
	}})
	c.record(promote("promote the learner, by a follower", follower, n.id))
	c.until("the promotion to be known", func(context.Context) bool { return !c.status(n).IsLearner })
	c.record(stat("status of whom was promoted", n))
	c.record(put("put by whom was promoted", n))
	c.record(promote("promote it again", leader, n.id))
}

// removeLeader asks a follower to remove the leader. It does not ask the leader itself, because etcd's answer would then vary between
// success and "server stopped".
func (c *cluster) removeLeader() {
	c.awaitAllConnected()
	leader, follower := c.awaitLeader()
	c.record(remove("remove the leader", follower, leader.id))
	c.dropNode(leader)
	now, follower := c.awaitLeader()
	c.record(list("list without it", now, true))
	c.record(put("put without it", follower))
	c.record(remove("remove it again", now, leader.id))
	select {
	case <-leader.Exited():
		c.lines = append(c.lines, "whom was removed ends by itself")
	case <-time.After(waitTimeout):
		c.lines = append(c.lines, "whom was removed goes on")
	}
}

// withoutQuorum kills two of three members, sends requests to the third, and restarts the two.
func (c *cluster) withoutQuorum() {
	leader, last := c.awaitLeader()
	open := make(chan string, 1)
	ready := make(chan struct{})
	go func() {
		_, line := c.answer(withRequireLeader(call{name: "a watch that was open, with a leader", node: last, deadline: waitTimeout, do: func(ctx context.Context) (proto.Message, error) {
			s, err := pb.NewWatchClient(last.conn).Watch(ctx)
			if err != nil {
				return nil, err
			}
			err = s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}})
			if err != nil {
				return nil, err
			}
			if _, err := s.Recv(); err != nil {
				return nil, err
			}
			close(ready)
			return s.Recv()
		}}))
		open <- line
	}()
	select {
	case <-ready:
	case line := <-open:
		c.t.Fatal(line)
	}
	for _, n := range c.nodes {
		if n != last {
			if err := n.Kill(); err != nil {
				c.t.Fatal(err)
			}
		}
	}
	c.until("no leader", func(context.Context) bool { return c.status(last).Leader == 0 })
	slow := remove("no quorum: remove one that is down", last, leader.id)
	slow.deadline = time.Second
	c.recordConcurrently(
		stat("no quorum: status", last), list("no quorum: list", last, false), list("no quorum: list, linearizable", last, true),
		put("no quorum: put", last), get("no quorum: get", last, false), get("no quorum: get, serializable", last, true), grant("no quorum: grant a lease", last),
		withRequireLeader(put("no quorum: put, with a leader", last)), withRequireLeader(get("no quorum: get, serializable, with a leader", last, true)), withRequireLeader(list("no quorum: list, with a leader", last, false)),
		withRequireLeader(watch("no quorum: watch, with a leader", last)), watch("no quorum: watch", last),
		add("no quorum: add", last, "http://127.0.0.1:1"), addLearner("no quorum: add a learner", last, "http://127.0.0.1:1"),
		remove("no quorum: remove itself", last, last.id), slow,
		promote("no quorum: promote", last, nobody), move("no quorum: move the leader", last, leader.id),
	)
	c.lines = append(c.lines, <-open)
	for _, n := range c.nodes {
		if n != last {
			if err := n.Start(c.t.Context()); err != nil {
				c.t.Fatal(err)
			}
		}
	}
	c.awaitLeader()
	c.record(put("put with the quorum back", last))
	c.record(list("list with the quorum back", last, true))
}
