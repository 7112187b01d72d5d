package sqllog

import "github.com/keelson-io/keelson/internal/storage/lineage"

// tenure is a stretch of time in which the log cannot have gone back behind this server. A restart begins another one too.
type tenure struct {
	known       bool
	term, epoch uint64
}

// keepLineage returns the part of mvcc.Env that implements rule LI1 of package lineage, and notes the tenure of the evaluation.
func (s *Store) keepLineage(d *decision) (newGeneration func() uint64, begin bool) {
	if !s.opts.Lineage {
		return nil, false
	}
	d.tenure = tenure{true, d.term, s.epoch()}
	return lineage.NewID, d.tenure != s.begunIn
}
