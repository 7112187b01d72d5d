package store

import (
	"context"
	"errors"
	"io/fs"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// Files compares a log's files with what the running server has written. Each method reads more than the one before, and none writes.
// A finding is a datadir.AlteredError, a datadir.StrayError, or an error of the file system.
type Files interface {
	VerifyPaths(context.Context) error
	VerifyEnds(context.Context) error
	VerifyAll(context.Context) error
}

// pathsTimeout limits checkPaths. It takes that long only after another program has touched a large database.
const pathsTimeout = 300 * time.Millisecond

func (s *Store) fileProofs() []Prover {
	switch {
	case s.opts.Files != nil:
		return []Prover{{condition.Restart, "the data files", s.proveFiles}}
	case s.raft == nil && s.equals.Database() == nil:
		return []Prover{{condition.Restart, "the data", condition.Always(condition.NotSetUp, "it keeps its data in memory")}}
	}
	return []Prover{{condition.Restart, "the tables", s.proveTables}} // the process tests the way to the database
}

// tableChecker is a log in a database that others administer.
type tableChecker interface {
	CheckTables(context.Context) (fault string, _ error)
}

func (s *Store) proveTables(ctx context.Context, effort condition.Effort) condition.Evidence {
	log, ok := s.log.(tableChecker)
	switch {
	case !ok:
		return condition.Evidence{State: condition.NotShown, Text: "that depends on the database"}
	case !s.HasLeader():
		return condition.Evidence{State: condition.NotKnown, Text: "the server has no connection to its database"}
	case effort == condition.Light:
		return condition.KeptUnless()
	}
	switch fault, err := log.CheckTables(ctx); {
	case err != nil:
		return condition.Evidence{State: condition.NotKnown, Text: "the tables cannot be checked: " + explainForOperator(err).Error()}
	case fault != "":
		return condition.KeptUnless(one(condition.RestartUnsafe, fault, "Run that statement in the database, as its administrator")...)
	}
	return condition.KeptUnless()
}

func (s *Store) proveFiles(ctx context.Context, effort condition.Effort) condition.Evidence {
	verify := s.opts.Files.VerifyEnds
	if effort == condition.Full {
		verify = s.opts.Files.VerifyAll
	}
	err := verify(ctx)
	if found := append(s.altered(err), Obstacle(err)...); err == nil || found != nil {
		return condition.KeptUnless(found...)
	}
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		return condition.Evidence{State: condition.NotKnown, Text: "the data files cannot be read: " + errno.Error()}
	}
	return condition.Evidence{State: condition.NotKnown, Text: "the check of the data files has not finished"}
}

// checkPaths finds deleted, replaced and truncated files. The driver would notice them only at a write, and a member would then exit.
func (s *Store) checkPaths(ctx context.Context) []condition.Condition {
	if s.opts.Files == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, pathsTimeout)
	defer cancel()
	err := s.opts.Files.VerifyPaths(ctx)
	if failed, ok := errors.AsType[*fs.PathError](err); ok && failed.Op == "stat" && Obstacle(err) != nil { // each write looks at the path too
		return one(condition.StorageFailing, "the server cannot reach its files: "+err.Error(), permissionRemedy)
	}
	return s.altered(err)
}

// altered returns the condition for a datadir.AlteredError, and nil for any other error.
func (s *Store) altered(err error) []condition.Condition {
	switch {
	case !errors.As(err, new(*datadir.AlteredError)):
		return nil
	case len(s.Group.Members()) > 1:
		return one(condition.StorageFailing, err.Error(),
			"Move the original file back, or replace this member as docs/every-day/members.md says. If no other member is healthy, first save a snapshot from this one")
	}
	return one(condition.StorageFailing, err.Error()+", and only the running server may still have its data",
		"Do not restart it yet. If a mount, a link or a move is the cause, undo that. "+
			"Otherwise save a snapshot. Then stop the server, and use keelson restore on an empty data directory. "+
			"If the snapshot fails, see docs/emergencies/damaged.md",
		"keelson", "snapshot", "save", "snapshot.db", "--lost-quorum")
}

const permissionRemedy = "Give the server's user access to that path again"

// Obstacle returns the condition for a stray file, a missing permission or a read-only mount. It returns nil for any other error.
func Obstacle(err error) []condition.Condition {
	switch {
	case errors.As(err, new(*datadir.StrayError)):
		return one(condition.RestartUnsafe, err.Error(), "Move that file out of its directory")
	case errors.Is(err, fs.ErrPermission):
		return one(condition.RestartUnsafe, "the next start would fail: "+err.Error(), permissionRemedy)
	case errors.Is(err, syscall.EROFS):
		return one(condition.RestartUnsafe, "the next start would fail: "+err.Error(), "Look for disk errors in the kernel's log, and mount that file system read-write")
	}
	return nil
}
