package store

import (
	"context"
	"errors"
	"fmt"
	"strings"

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

var errOldServers = errors.New("authentication cannot be enabled while a server of an older version is there, which would show all keys to everybody: upgrade or stop")

// mayEnableAuth returns an error if another server of the store does not support authentication, or does not answer.
func (s *Store) mayEnableAuth(ctx context.Context) error {
	old, err := s.Group.WithoutAuth(ctx)
	if err != nil {
		return err
	}
	if len(old) > 0 {
		return fmt.Errorf("%w %s", errOldServers, strings.Join(old, ", "))
	}
	return nil
}
