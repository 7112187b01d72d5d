package datastore

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Founding returns the cluster that opts describe, and this server's member ID. All founders compute the same IDs.
func Founding(opts *config.Founding) (founders *mvcc.Bootstrap, self uint64, err error) {
	urls, err := opts.Founders()
	if err != nil {
		return nil, 0, err
	}
	var initial []membership.Founder
	for name, u := range urls {
		initial = append(initial, membership.Founder{Name: name, PeerURLs: u.Strings()})
	}
	initial, id, err := membership.Found(initial, opts.InitialClusterToken)
	if err != nil {
		return nil, 0, fmt.Errorf("--initial-cluster: %w", err)
	}
	founders = &mvcc.Bootstrap{ClusterID: uint64(id)}
	for _, f := range initial {
		founders.Members = append(founders.Members, &pb.Member{ID: uint64(f.ID), Name: f.Name, PeerURLs: f.PeerURLs})
		if f.Name == opts.Name {
			self = uint64(f.ID)
		}
	}
	return founders, self, nil
}
