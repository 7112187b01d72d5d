package store

import (
	"context"
	"encoding/json"
	"slices"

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

// Swap replaces the record, unless it differs from old. After an error the outcome is unknown.
func (t TrustLog) Swap(ctx context.Context, old, next string) (bool, error) {
	request, _ := json.Marshal(&mvcc.SwapTrust{Old: old, New: next}) // it has only text
	response, err := t.Store.atLeader(ctx, swapTrustMethod, request)
	return len(response) > 0, err
}

// answerSwapTrust is the leader's part of TrustLog.Swap. The response is empty if the record has changed meanwhile.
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
