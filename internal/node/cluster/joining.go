package cluster

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/peer"
)

// join joins an existing cluster, to which this server must have been added.
func (c *Cluster) join(ctx context.Context, o raft.Options) error {
	opts := &c.flags.Founding
	if err := opts.verify(ctx); err != nil {
		return err
	}
	urls, err := opts.founderURLs()
	if err != nil {
		return err
	}
	own := slices.Sorted(slices.Values(urls[opts.Name].Strings()))
	views, silent := c.viewsToJoin(ctx, urls)
	// A member that lags may still list this server's predecessor. The views do not say which of them is the newer.
	for warned := false; len(idsAt(own, views)) > 1; warned = true {
		if !warned {
			c.logger.Warn("the members have different IDs for this server's peer URLs, so it waits until they agree. Repair or stop the member that lists the removed ID",
				"ids", idsAt(own, views))
		}
		if !wait.Sleep(ctx, pollRetry) {
			break
		}
		views, silent = c.viewsToJoin(ctx, urls)
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if len(views) == 0 {
		return fmt.Errorf("cannot fetch cluster info from peer urls: no peer URL of the cluster has answered: %s",
			cmp.Or(strings.Join(silent, ", "), "--initial-cluster names no other member"))
	}
	known, err := chooseView(views, urls, own)
	if err != nil {
		if len(silent) > 0 {
			err = fmt.Errorf("%w. These members cannot be reached, and may have a newer list: %s", err, strings.Join(silent, ", "))
		}
		return err
	}
	self := memberAt(own, known.Members).ID
	c.addresses.seed(known.Members)
	c.logger.Info("joining a cluster", "cluster_id", fmt.Sprintf("%x", known.Cluster), "member_id", fmt.Sprintf("%x", self))
	return raft.Join(o, raft.Identity{Cluster: known.Cluster, Member: self, Origin: known.Origin})
}

// A namedView is the member list of one server in --initial-cluster.
type namedView struct {
	*peer.ClusterView
	name string
}

// viewsToJoin asks all other servers in --initial-cluster for the member list, because some may lag. The second result names the servers
// that have not answered, each with the reason.
func (c *Cluster) viewsToJoin(ctx context.Context, urls map[string]config.URLs) (views []namedView, silent []string) {
	if c.joinable != nil {
		return []namedView{{ClusterView: c.joinable}}, nil
	}
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(urls)), func(name string) bool { return name == c.flags.Name })
	answers, errs := make([]*peer.ClusterView, len(names)), make([]error, len(names))
	var asking sync.WaitGroup
	for i, name := range names {
		asking.Go(func() { answers[i], errs[i] = c.dialing.Members(ctx, urls[name].Strings()) })
	}
	asking.Wait()
	for i, name := range names {
		if errs[i] != nil {
			silent = append(silent, describeSilent(name, errs[i]))
		} else {
			views = append(views, namedView{answers[i], name})
		}
	}
	return views, silent
}

// describeSilent returns a member's name, and why peer.Dialing.Members has failed at its last URL.
func describeSilent(name string, err error) string {
	text := rpctext.Plain(err.Error())
	return fmt.Sprintf("%s (%s)", name, text[strings.LastIndexByte(text, '\n')+1:])
}

// memberAt returns the member that has exactly the given peer URLs, or nil. The URLs must be sorted.
func memberAt(urls []string, members []*pb.Member) *pb.Member {
	for _, m := range members {
		if slices.Equal(slices.Sorted(slices.Values(m.PeerURLs)), urls) {
			return m
		}
	}
	return nil
}

// idsAt returns the IDs that the views have for the member with the given peer URLs, each with the names of those views.
func idsAt(urls []string, views []namedView) map[string][]string {
	ids := map[string][]string{}
	for _, view := range views {
		if m := memberAt(urls, view.Members); m != nil {
			id := fmt.Sprintf("%x", m.ID)
			ids[id] = append(ids[id], view.name)
		}
	}
	return ids
}

// chooseView returns a view that agrees with --initial-cluster. It fails if any view shows that this member has run before.
func chooseView(views []namedView, initial map[string]config.URLs, own []string) (*peer.ClusterView, error) {
	for _, view := range views {
		if m := memberAt(own, view.Members); m != nil {
			if err := checkUnpublished(m); err != nil {
				return nil, err
			}
		}
	}
	var mismatch error
	for _, view := range views {
		switch members := view.Members; {
		case len(initial) != len(members):
			mismatch = fmt.Errorf("error validating peerURLs: member count is unequal: --initial-cluster has %s, but the cluster has %d: %s%s", units.Count(len(initial), "member"), len(members), describe(members), sharedName(initial, members))
		case memberAt(own, members) == nil:
			mismatch = fmt.Errorf("error validating peerURLs: the cluster has no member with the peer URLs %s, only %s: add it first (etcdctl member add)", strings.Join(own, ","), describe(members))
		default:
			return view.ClusterView, nil
		}
	}
	return nil, mismatch
}

// sharedName returns a hint for the operator if one name in --initial-cluster has the URLs of several members. That happens when a
// member was added under the name of another member.
func sharedName(urls map[string]config.URLs, members []*pb.Member) string {
	for _, name := range slices.Sorted(maps.Keys(urls)) {
		count := 0
		for _, m := range members {
			if slices.ContainsFunc(m.PeerURLs, func(url string) bool { return slices.Contains(urls[name].Strings(), url) }) {
				count++
			}
		}
		if count > 1 {
			return fmt.Sprintf(". The name %s is there more than once: give the new member a name of its own", name)
		}
	}
	return ""
}

func describe(members []*pb.Member) string {
	var all []string
	for _, m := range members {
		all = append(all, fmt.Sprintf("%x=%s", m.ID, strings.Join(m.PeerURLs, ",")))
	}
	return strings.Join(all, " ")
}
