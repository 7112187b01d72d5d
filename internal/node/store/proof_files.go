package store

import (
	"context"
	"errors"
	"io/fs"
	"os"

	"github.com/keelson-io/keelson/internal/service/condition"
)

func (s *Store) fileProofs() []Proof {
	proof := s.proveFiles
	if s.raft == nil && s.equals.Database() == nil {
		proof = condition.Always(condition.NotSetUp, "it keeps its data in memory")
	}
	return []Proof{{condition.Restart, "the data directory", proof}}
}

func (s *Store) proveFiles(context.Context, condition.Effort) condition.Evidence {
	return condition.KeptUnless(s.checkPaths()...)
}

// checkPaths finds deleted files. The driver would notice them only at the next write.
func (s *Store) checkPaths() []condition.Condition {
	for _, path := range s.paths {
		switch {
		case !isGone(path):
		case len(s.Group.Members()) > 1:
			return one(condition.StorageFailing, path+" was deleted or moved",
				"Move it back, or replace this member as docs/every-day/members.md says. If no other member is well, first save a snapshot from this one")
		default:
			return one(condition.StorageFailing, path+" was deleted or moved, and only the running server still has its data",
				"Do not restart it yet. Save a snapshot. Then stop the server, and use keelson restore on an empty data directory",
				"keelson", "snapshot", "save", "snapshot.db", "--lost-quorum")
		}
	}
	return nil
}

func isGone(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}
