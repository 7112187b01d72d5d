// Package sqlite replaces kine's package of the same name. It has only what a program needs to write an endpoint, and to try a copy of the file.
package sqlite

import (
	"context"
	"sync"

	"github.com/keelson-io/keelson/embed/kine/drivers"
	"github.com/keelson-io/keelson/embed/kine/drivers/generic"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
)

// DefaultParams is the query that kine appends to the path of its default file. Keelson accepts these parameters, and ignores them.
var DefaultParams = "_journal_mode=WAL&_busy_timeout=30000&_synchronous=NORMAL&_txlock=immediate&_stmt_cache_size=20&cache=shared"

// NewVariant opens a copy of the file, so that a program can try it before an upgrade. It fails if a later release has written the copy,
// or if the keys that Keelson has written differ from their checksum. It creates a missing table, and starts no server.
//
// The caller must close the result's DB. The first result, which is kine's backend, is nil. A sealed table has no column "name".
func NewVariant(ctx context.Context, _ *sync.WaitGroup, _ string, config *drivers.Config) (any, *generic.Generic, error) {
	db, err := kinetable.Try(ctx, config.DataSourceName)
	if err != nil {
		return nil, nil, err
	}
	return nil, &generic.Generic{DB: db}, nil
}
