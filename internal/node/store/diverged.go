package store

import (
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// reportDiverged feeds Store.Diverged. Its reader may end the process at once, so a shared log must have recorded the loss by then.
func (s *Store) reportDiverged(err error) {
	if s.equals == nil {
		s.diverged <- err
		return
	}
	s.equals.Diverged(func() { s.diverged <- err })
}

// withDataDescription adds what a member holds to an error that says that its history differs from the leader's. The driver cannot tell which
// side has the data, and the member no longer answers, so the operator has no other way to see it.
func (s *Store) withDataDescription(err error) error {
	if s.raft == nil || !errors.Is(err, drivers.ErrDiverged) {
		return err
	}
	return fmt.Errorf("%w. %s", err, describeData(s.Data.Index()))
}

func describeData(ix *mvcc.Index) string {
	if ix.Rev > 1 {
		return fmt.Sprintf("This member has %s, at revision %d", units.Count(ix.Keys(), "key"), ix.Rev)
	}
	return "This member has never stored a key: do not continue with it"
}
