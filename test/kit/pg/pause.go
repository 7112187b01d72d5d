package pg

import (
	"context"
	"fmt"
	"strconv"
	"syscall"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
)

// Pause simulates a hanging machine. It sends SIGSTOP to all of the server's processes and waits until they are suspended.
// Connections stay open and the kernel accepts new ones, but nothing is answered.
func (s *Server) Pause() error {
	if !s.proc.Running() {
		return fmt.Errorf("pg: pause: %w", child.ErrExited)
	}
	_ = s.proc.Signal(syscall.SIGSTOP) // suspend the postmaster first, so that it starts no new process
	// Poll, because the kernel reports a stopped process only to its parent.
	ctx, cancel := context.WithTimeout(context.Background(), await.Limit)
	defer cancel()
	return await.Poll(ctx, "the processes of Postgres to stop", func(context.Context) error {
		s.signalAll(syscall.SIGSTOP)
		if moving := s.moving(); moving > 0 {
			return fmt.Errorf("%d still run", moving)
		}
		return nil
	})
}

// moving counts the server's processes that SIGSTOP has not suspended yet.
func (s *Server) moving() int {
	n := 0
	for _, pid := range workingIn(s.data()) {
		if st := state(pid); st != "T" && st != "Z" && st != "" {
			n++
		}
	}
	return n
}

// Resume continues a paused server.
func (s *Server) Resume() error {
	if !s.proc.Running() {
		return fmt.Errorf("pg: resume: %w", child.ErrExited)
	}
	s.signalAll(syscall.SIGCONT)
	return nil
}

// TerminateBackends disconnects all clients, as an administrator or a failover would. It returns how many clients it disconnected.
func (s *Server) TerminateBackends(ctx context.Context) (int, error) {
	n, err := s.Query(ctx, `SELECT count(*) FILTER (WHERE pg_terminate_backend(pid)) FROM pg_stat_activity
		WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()`)
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(n)
}

// Set changes a setting permanently, and waits until new connections use the new value. Existing connections use the new value
// starting with their next statement. Some settings take effect only after a restart, and Set does not restart the server.
func (s *Server) Set(ctx context.Context, name, value string) error {
	const loaded = "SELECT pg_conf_load_time()"
	before, err := s.Query(ctx, loaded)
	if err != nil {
		return err
	}
	if _, err := s.Query(ctx, "ALTER SYSTEM SET "+name+" = "+quote(value)+"; SELECT pg_reload_conf()"); err != nil {
		return err
	}
	if err := s.Await(ctx, loaded+" > "+quote(before), "t"); err != nil || name != "synchronous_standby_names" {
		return err
	}
	// Commits wait for a standby only after the checkpointer has read this setting. It does so between two checkpoints.
	_, err = s.Query(ctx, "CHECKPOINT; CHECKPOINT")
	return err
}
