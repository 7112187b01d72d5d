package sqllog

import (
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// tenure is a stretch of time in which the log cannot have gone back behind this server. A restart begins another one too.
type tenure struct {
	known       bool
	term, epoch uint64
}

// keepLineage sets the part of env that implements rule LI1 of package lineage. It returns the tenure of the evaluation.
func (s *Store) keepLineage(env *mvcc.Env, begunIn tenure) (now tenure) {
	if s.opts.Lineage {
		now = tenure{true, env.Term, s.epoch()}
		env.NewGeneration = lineage.NewID
		env.BeginGeneration = now != begunIn
	}
	return now
}
