package datastore

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// LoadMembers returns an index with only the members of a log.
func LoadMembers(ctx context.Context, log drivers.Log) (*mvcc.Index, error) {
	ix, _, err := loadKinds(ctx, log, mvcc.KindMember, mvcc.KindJoined)
	if err != nil {
		return nil, fmt.Errorf("read who the members are: %w", err)
	}
	return ix, nil
}

// LoadTrust returns the record of the machines and certificates in a log, as mvcc.Index.Trust does.
func LoadTrust(ctx context.Context, log drivers.Log) (string, error) {
	ix, _, err := loadKinds(ctx, log, mvcc.KindBarrier)
	if err != nil {
		return "", fmt.Errorf("read the record of the certificates: %w", err)
	}
	return ix.Trust(), nil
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

// AbsentPartners returns the names of the other members that are Absent. A log without Raft has none.
func AbsentPartners(ctx context.Context, log Log) (names []string, _ error) {
	member, ok := log.(*raft.Log)
	if !ok {
		return nil, nil
	}
	ix, err := LoadMembers(ctx, member)
	if err != nil {
		return nil, err
	}
	self, _ := member.Identity()
	for _, id := range Absent(member, ix) {
		if id != self.Member {
			names = append(names, ix.MemberByID(id).Name)
		}
	}
	return names, nil
}
