package process

import (
	"context"
	"encoding/json"
	"slices"

	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// swapTrustMethod names the call with which a server has the leader replace the record.
const swapTrustMethod = "/keelson.peer.v1.Peer/SwapTrust"

// trustLog reads and replaces the record of machines and certificates in the store's log. It implements pki.Log.
type trustLog struct {
	store *store.Store
	raft  store.Replicated // nil on a shared log
}

// Latest returns the record and the members' names, from one index.
func (t trustLog) Latest() (record string, members []string) {
	ix := t.store.Data.Index()
	if t.raft != nil {
		for _, m := range ix.Members() {
			members = append(members, m.Name)
		}
	}
	return ix.Trust(), members
}

// Current returns the record with every committed change.
func (t trustLog) Current(ctx context.Context) (string, error) {
	ix, err := t.store.Data.Linearizable(ctx)
	if err != nil {
		return "", err
	}
	return ix.Trust(), nil
}

// HasLeader reports whether the store can be expected to write.
func (t trustLog) HasLeader() bool { return t.store.Group.HasLeader() }

// Removing reports whether Raft still counts a member that the log no longer has.
func (t trustLog) Removing() bool { return t.raft != nil && t.raft.Removing() }

// Reaches reports whether the member of that name is connected.
func (t trustLog) Reaches(name string) bool {
	return t.raft != nil && slices.ContainsFunc(t.store.Data.Index().Members(), func(m *mvcc.Member) bool {
		return m.Name == name && !t.raft.ActiveSince(m.ID).IsZero()
	})
}

// Swap replaces the record, unless it differs from old. After an error the outcome is unknown.
func (t trustLog) Swap(ctx context.Context, old, next string) (bool, error) {
	request, _ := json.Marshal(&mvcc.SwapTrust{Old: old, New: next}) // it has only text
	response, err := t.store.AtLeader(ctx, swapTrustMethod, request)
	return len(response) > 0, err
}

// answerSwapTrust is the leader's part of trustLog.Swap. The response is empty if the record has changed meanwhile.
func answerSwapTrust(ctx context.Context, data *sqllog.Store, request []byte) (response []byte, _ error) {
	r := new(mvcc.SwapTrust)
	if err := json.Unmarshal(request, r); err != nil {
		return nil, err
	}
	resp, err := data.Do(ctx, r, len(r.New))
	if swapped, _ := resp.(bool); swapped {
		response = []byte{1}
	}
	return response, err
}
