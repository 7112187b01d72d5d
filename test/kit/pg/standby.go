package pg

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
)

// Standby starts a read-only replica and waits until it streams from s. To make the replica synchronous, add its Name to the setting
// synchronous_standby_names of s.
//
// The replica inherits all settings except synchronous_standby_names. That setting is cleared, so that commits do not wait for a standby
// once the replica has been promoted.
func (s *Server) Standby(ctx context.Context) (*Server, error) {
	standby, err := newServer(s.workspace, s.opts)
	if err != nil {
		return nil, fmt.Errorf("pg: standby: %w", err)
	}
	if err := standby.follow(ctx, s); err != nil {
		return nil, errors.Join(fmt.Errorf("pg: standby: %w", err), standby.Close())
	}
	return standby, nil
}

func (s *Server) follow(ctx context.Context, primary *Server) error {
	backup := s.workspace.command(s.dir, "pg_basebackup", "--dbname="+primary.URL(Superuser), "--pgdata="+s.data(),
		"--write-recovery-conf", "--wal-method=stream", "--checkpoint=fast", "--no-sync", "--no-password")
	if _, err := run(ctx, backup); err != nil {
		return err
	}
	auto := filepath.Join(s.data(), "postgresql.auto.conf")
	old, err := os.ReadFile(auto)
	if err != nil {
		return err
	}
	if err := s.workspace.writeFile(auto, append(old, "synchronous_standby_names = ''\n"...)); err != nil {
		return err
	}
	if err := s.startOnFreePort(ctx); err != nil {
		return err
	}
	return primary.Await(ctx, "SELECT state FROM pg_stat_replication WHERE application_name = "+quote(s.Name()), "streaming")
}

// Promote turns a standby into a primary, and waits until it accepts writes.
func (s *Server) Promote(ctx context.Context) error {
	done, err := s.Query(ctx, "SELECT pg_promote(true, 60)")
	if err == nil && done != "t" {
		err = errors.New("pg: promote: not done in time")
	}
	return err
}
