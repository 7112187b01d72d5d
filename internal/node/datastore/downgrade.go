package datastore

import (
	"context"
	"log/slog"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/server/config"
)

// Downgrade converts a stopped store for the versions that have no checksums, and drops its quotas. It converts only the database,
// because the Raft log has one format in all versions.
func Downgrade(ctx context.Context, o config.Options, logger *slog.Logger) error {
	if o.Datastore != "" {
		// Convert first, because that step refuses a store with running servers.
		err := postgres.Downgrade(ctx, SchemaOf(&o, Tuning{}, logger).o)
		if err != nil {
			return err
		}
		return dropQuotas(ctx, o, logger)
	}
	path, err := datadir.FindDatabase(o.DataDir)
	if err != nil {
		return err
	}
	// Convert last, because opening the file for writing converts it forward.
	if err := dropQuotas(ctx, o, logger); err != nil {
		return err
	}
	return sqlite.Downgrade(ctx, sqlite.Options{Path: path, Logger: logger})
}
