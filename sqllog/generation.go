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

// keepLineage sets env so that the first client write of each tenure begins a generation (package lineage). Otherwise two histories could
// share a generation after the log has gone back. keepLineage returns the tenure of the evaluation.
func (s *Store) keepLineage(env *mvcc.Env, begunIn tenure) (now tenure) {
	if s.opts.Lineage {
		now = tenure{true, env.Term, s.epoch()}
		env.NewGeneration = lineage.NewID
		env.BeginGeneration = now != begunIn
	}
	return now
}
