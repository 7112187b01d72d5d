package store

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TrustLog reads and replaces the record of machines and certificates in the store's log. It implements pki.Log.
type TrustLog struct{ Store *Store }

// Latest returns the record and the members' names, from one index.
func (t TrustLog) Latest() (record string, members []string) {
	ix := t.Store.Data.Index()
	if t.Store.raft != nil {
		for _, m := range ix.Members() {
			members = append(members, m.Name)
		}
	}
	return ix.Trust(), members
}

// Current returns the record with every committed change.
func (t TrustLog) Current(ctx context.Context) (string, error) {
	ix, err := t.Store.Data.Linearizable(ctx)
	if err != nil {
		return "", err
	}
	return ix.Trust(), nil
}

// HasLeader reports whether the store can be expected to write.
func (t TrustLog) HasLeader() bool { return t.Store.Group.HasLeader() }

// Removing reports whether Raft still counts a member that the log no longer has.
func (t TrustLog) Removing() bool { return t.Store.raft != nil && t.Store.raft.Removing() }

// Reaches reports whether the member of that name is connected.
func (t TrustLog) Reaches(name string) bool {
	return t.Store.raft != nil && slices.ContainsFunc(t.Store.Data.Index().Members(), func(m *mvcc.Member) bool {
		return m.Name == name && !t.Store.raft.ActiveSince(m.ID).IsZero()
	})
}

// SwapTrustMethod names the call with which a follower asks the leader for AnswerSwapTrust.
const SwapTrustMethod = "/keelson.peer.v1.Peer/SwapTrust"

// Swap replaces the record, unless it differs from old. After an error the outcome is unknown.
func (t TrustLog) Swap(ctx context.Context, old, next string) (bool, error) {
	s, r := t.Store, &mvcc.SwapTrust{Old: old, New: next}
	if s.raft == nil {
		return swapTrust(ctx, s.Data, r)
	}
	leader, err := s.raft.Leader(ctx)
	switch {
	case err != nil:
		return false, err
	case leader == nil:
		return swapTrust(ctx, s.Data, r)
	}
	request, _ := json.Marshal(r) // it has only text
	switch a, err := leader.Answer(ctx, SwapTrustMethod, request); {
	case err != nil:
		return false, err
	case a.Err != nil:
		return false, errors.New(status.Convert(a.Err).Message())
	default:
		return len(a.Response) > 0, s.Data.Await(ctx, a.Position)
	}
}

// AnswerSwapTrust is the leader's part of TrustLog.Swap. The response is empty if the record has changed meanwhile.
func AnswerSwapTrust(ctx context.Context, data *sqllog.Store, request []byte) (response []byte, _ error) {
	r := new(mvcc.SwapTrust)
	if err := json.Unmarshal(request, r); err != nil {
		return nil, err
	}
	swapped, err := swapTrust(ctx, data, r)
	if swapped {
		response = []byte{1}
	}
	return response, err
}

func swapTrust(ctx context.Context, data *sqllog.Store, r *mvcc.SwapTrust) (bool, error) {
	resp, err := data.Do(ctx, r, len(r.New))
	swapped, _ := resp.(bool)
	return swapped, err
}
