package process

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/internal/node/store"
)

// defragAtStart defragments at startup if the unused space reaches --bootstrap-defrag-threshold-megabytes. Log messages match etcd's.
func defragAtStart(ctx context.Context, log store.Log, megabytes uint, logger *slog.Logger) error {
	threshold := int64(megabytes) << 20
	if threshold == 0 {
		return nil
	}
	size, inUse, err := log.Size(ctx)
	if err != nil {
		return fmt.Errorf("find how much of the store is free: %w", err)
	}
	sizes := []any{"current-db-size-bytes", size, "current-db-size-in-use-bytes", inUse, "bootstrap-defrag-threshold-bytes", threshold}
	if size-inUse < threshold {
		logger.Info("Skipping defragmentation", sizes...)
		return nil
	}
	logger.Info("defragmenting", sizes...)
	if err := log.Defragment(ctx); err != nil {
		return err
	}
	after, inUse, err := log.Size(ctx)
	if err != nil {
		return fmt.Errorf("find how much of the store is free: %w", err)
	}
	logger.Info("finished defragmenting directory", "current-db-size-bytes-diff", after-size, "current-db-size-bytes", after, "current-db-size-in-use-bytes", inUse)
	return nil
}
