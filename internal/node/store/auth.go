package store

import (
	"context"

	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// CompleteAuth creates the key that signs auth tokens, if a restored store has authentication enabled but lacks that key.
// Creating the key is a write, so it fails on a Raft follower.
func CompleteAuth(ctx context.Context, data *sqllog.Store) error {
	if ix := data.Index(); !ix.AuthEnabled() || len(ix.TokenKey()) > 0 {
		return nil
	}
	_, err := data.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), mvcc.NewEnableAuth(), 0)
	return err
}
