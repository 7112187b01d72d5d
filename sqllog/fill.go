package sqllog

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// RangeInto selects the keys of r, and copies their values into memory of the caller, such as an encoded answer. The read is linearizable
// unless r.Serializable is set.
//
// layOut returns a slot for each selected key, as long as its value (see Selection.LayOut). If the read is repeated, so is layOut. Unless
// RangeInto fails, it fills the slots of the last call completely.
func (s *Store) RangeInto(ctx context.Context, r *pb.RangeRequest, layOut func(*mvcc.Selection) [][]byte) error {
	return s.read(ctx, r.Serializable, func(ix *mvcc.Index, values mvcc.Values) error {
		if err := mayRead(ctx, ix, r.Key, r.RangeEnd); err != nil {
			return err
		}
		sel, err := ix.Select(r, values)
		if err != nil {
			return err
		}
		return sel.FetchInto(layOut, func(positions []int64, slots [][]byte) bool { return s.fillDirectly(ctx, positions, slots) }, values)
	})
}

// fillDirectly fills the slots from the cache and the log, without a copy in between, and so without adding to the cache. It does that
// only for reads that the cache would hardly help, or does not admit. If it returns false, the caller must fetch the values.
func (s *Store) fillDirectly(ctx context.Context, positions []int64, slots [][]byte) bool {
	log, ok := s.log.(drivers.Filler)
	if !ok || s.cache.suits(slots) && s.cache.admits(positions[0]) {
		return false
	}
	var missing []int64
	var empty [][]byte
	for i, p := range positions {
		switch value, ok := s.cache.get(p); {
		case len(slots[i]) == 0:
		case ok && len(value) == len(slots[i]):
			copy(slots[i], value)
		default:
			missing, empty = append(missing, p), append(empty, slots[i])
		}
	}
	if len(missing) == 0 {
		return true
	}
	defer spans.Start(ctx).End(spans.ReadValues)
	filled := log.Fill(ctx, missing, empty)
	if filled && s.unreadable.Load() != nil {
		s.unreadable.Store(nil)
	}
	return filled
}
