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
	b := mvcc.NewIndex().Edit(false)
	err := log.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for i, e := range entries {
			if e.Kind != mvcc.KindMember && e.Kind != mvcc.KindJoined {
				continue
			}
			if err := b.Load(entries[i : i+1]); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("read who the members are: %w", err)
	}
	return b.Index(drivers.End{}), nil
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
