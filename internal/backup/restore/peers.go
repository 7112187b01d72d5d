package restore

import (
	"fmt"
	"math/rand/v2"

	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// AloneAdvice says how to restore on a peer that CheckFirstPeer refuses.
const AloneAdvice = selfmanage.RestoreAlone

// CheckFirstPeer returns an error if the options have --peers, but are not those of the first peer. New data make a cluster of one
// member, so data on two peers would make two clusters.
func CheckFirstPeer(opts *config.Options) error {
	if opts.Peers == "" {
		return nil
	}
	peers, err := selfmanage.ParsePeers(opts.Peers)
	switch {
	case err != nil:
		return fmt.Errorf("--peers: %w", err)
	case peers[0].Name != opts.Name:
		return fmt.Errorf("with --peers only the first peer gets the data, and --name is %s: do this for %s alone, with --name=%[2]s. "+
			"Start the other servers with empty data directories, and they join", opts.Name, peers[0].Name)
	}
	return nil
}

// founding is like datastore.Founding. With --peers the IDs are random, so that no member of an earlier cluster knows them.
func founding(opts *config.Options) (founders *mvcc.Bootstrap, self uint64, err error) {
	if err := CheckFirstPeer(opts); err != nil {
		return nil, 0, err
	}
	if founders, self, err = datastore.Founding(&opts.Founding); err == nil && opts.Peers != "" {
		self = max(rand.Uint64(), 1)
		founders.ClusterID, founders.Members[0].ID = max(rand.Uint64(), 1), self
	}
	return founders, self, err
}
