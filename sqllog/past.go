package sqllog

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/drivers"
)

// PastValues is like Values, for a caller that finds past events in the index instead of calling History. Like History, it adds nothing
// to the cache, and updates s.Index() after the read, even if there are no positions. So the caller sees the compactions of other
// servers, and gets no values from a log that has lost entries.
//
// If the error is a *drivers.DamagedValues, PastValues returns the other values too.
func (s *Store) PastValues(ctx context.Context, positions []int64) ([][]byte, error) {
	values := make([][]byte, len(positions))
	var err error
	if len(positions) > 0 {
		err = s.healedValues(ctx, positions, values, nil)
	}
	_, damaged := errors.AsType[*drivers.DamagedValues](err)
	if err != nil && !damaged && !errors.Is(err, drivers.ErrScrubbed) {
		return nil, s.scanFailed(err)
	}
	if err := s.refresh(ctx); err != nil {
		return nil, err
	}
	if damaged {
		return values, s.readDamaged(err, nil)
	}
	if err != nil {
		return nil, err
	}
	return values, nil
}
