package standby

import (
	"context"
	"math/rand/v2"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const lookupsAtOnce = 64

// lookUp returns the granted TTLs of leases. It leaves out the leases that have ended.
func lookUp(ctx context.Context, conn *etcdclient.Conn, ids []int64) ([]mvcc.Lease, error) {
	leases := make([]mvcc.Lease, len(ids))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(lookupsAtOnce)
	for i, id := range ids {
		g.Go(func() error {
			resp, err := pb.NewLeaseClient(conn).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id})
			leases[i] = mvcc.Lease{ID: id, TTL: resp.GetGrantedTTL()}
			return err
		})
	}
	err := g.Wait()
	return slices.DeleteFunc(leases, func(l mvcc.Lease) bool { return l.TTL <= 0 }), err
}

func listLeases(ctx context.Context, conn *etcdclient.Conn) (ids []int64, err error) {
	resp, err := pb.NewLeaseClient(conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	for _, l := range resp.GetLeases() {
		ids = append(ids, l.ID)
	}
	return ids, err
}

// leasesRechecked is how many of the known leases each round looks up again, because an ID may have been granted with another TTL.
const leasesRechecked = 1000

// followLeases adds the leases that have had no key yet, and drops those that have ended. That serves only a cutover without the source,
// which would otherwise lose the former and revive the latter. Any other cutover looks all leases up again.
func (s *Standby) followLeases(ctx context.Context, conn *etcdclient.Conn) error {
	ids, err := listLeases(ctx, conn)
	if err != nil {
		return err
	}
	rand.Shuffle(len(ids), func(i, j int) { ids[i], ids[j] = ids[j], ids[i] })
	ix := s.store.Index()
	var known []mvcc.Lease
	var asked []int64
	for i, id := range ids {
		if l := ix.Lease(id); l != nil && i >= leasesRechecked {
			known = append(known, mvcc.Lease{ID: id, TTL: l.TTL})
		} else {
			asked = append(asked, id)
		}
	}
	found, err := lookUp(ctx, conn, asked)
	if err != nil {
		return err
	}
	return s.commit(ctx, &mvcc.Mirror{Leases: append(known, found...), AllLeases: true})
}
