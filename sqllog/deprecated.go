package sqllog

import "context"

// ErrHalted is the former name of ErrStalled.
//
// Deprecated: use ErrStalled.
var ErrHalted = ErrStalled

// MostRewound is the former name of MaxRewoundKeys.
//
// Deprecated: use MaxRewoundKeys.
const MostRewound = MaxRewoundKeys

// Kept is the former name of RetentionStats.
//
// Deprecated: use RetentionStats.
func (s *Store) Kept() Kept { return s.RetentionStats() }

// HashHere is the former name of LocalHashKV.
//
// Deprecated: use LocalHashKV.
func (s *Store) HashHere(ctx context.Context, rev int64) (Hash, error) {
	return s.LocalHashKV(ctx, rev)
}
