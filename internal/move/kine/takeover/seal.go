package takeover

import (
	"context"

	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
)

// This file keeps kine from serving its old rows. A block stops only writes, so a kine that is started by mistake would still show
// stale data. Every start seals, which also covers the tables that an earlier release has taken over.

// seal seals the table in Postgres, if Keelson owns it. It reads the status again, because the caller may have changed the table.
func (s *tableAndStore) seal(ctx context.Context) (err error) {
	if s.status, err = s.table.Status(ctx); err != nil || s.status.Phase != kinetable.Owned || !s.status.Exists {
		return err
	}
	if s.status.Sealed && !s.status.PartlySealed {
		return nil
	}
	return s.table.Seal(ctx)
}
