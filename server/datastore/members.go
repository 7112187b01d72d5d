package datastore

import (
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// LoadMembers returns an index with only the members of a log.
func LoadMembers(ctx context.Context, log drivers.Log) (*mvcc.Index, error) {
	ix, err := loadKinds(ctx, log, mvcc.KindMember, mvcc.KindJoined)
	if err != nil {
		return nil, fmt.Errorf("read who the members are: %w", err)
	}
	return ix, nil
}

// LoadTrust returns the record of the machines and certificates in a log, as mvcc.Index.Trust does.
func LoadTrust(ctx context.Context, log drivers.Log) (string, error) {
	ix, err := loadKinds(ctx, log, mvcc.KindBarrier)
	if err != nil {
		return "", fmt.Errorf("read the record of the certificates: %w", err)
	}
	return ix.Trust(), nil
}

// IsStandby reports whether the store in a log is a standby.
func IsStandby(ctx context.Context, log drivers.Log) (bool, error) {
	ix, err := loadKinds(ctx, log, mvcc.KindStandby, mvcc.KindBarrier)
	if err != nil {
		return false, fmt.Errorf("read the record of the standby: %w", err)
	}
	return ix.Standby().Active(), nil
}

// loadKinds returns an index with only the entries of the given kinds. After an error it is incomplete.
func loadKinds(ctx context.Context, log drivers.Log, kinds ...uint8) (*mvcc.Index, error) {
	b := mvcc.NewIndex().Edit(false)
	err := log.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for i, e := range entries {
			if !slices.Contains(kinds, e.Kind) {
				continue
			}
			if err := b.Load(entries[i : i+1]); err != nil {
				return err
			}
		}
		return nil
	})
	return b.Index(drivers.End{}), err
}

// Absent returns the members that vote by the log, but that Raft's only voter does without. Such a member has failed or stopped,
// or has just joined.
func Absent(log *raft.Log, ix *mvcc.Index) (ids []uint64) {
	voters := 0
	for _, m := range log.Members() {
		if x := ix.MemberByID(m.ID); !m.Learner {
			voters++
		} else if x != nil && !x.IsLearner {
			ids = append(ids, m.ID)
		}
	}
	if voters != 1 {
		return nil
	}
	return ids
}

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
