package server

import (
	"context"
	"fmt"
)

// defragFirst defragments at startup if the unused space reaches --bootstrap-defrag-threshold-megabytes. Log messages match etcd's.
func (n *Node) defragFirst(ctx context.Context) error {
	threshold := int64(n.opts.BootstrapDefragThreshold) << 20
	if threshold == 0 {
		return nil
	}
	size, inUse, err := n.log.Size(ctx)
	if err != nil {
		return fmt.Errorf("find how much of the store is free: %w", err)
	}
	sizes := []any{"current-db-size-bytes", size, "current-db-size-in-use-bytes", inUse, "bootstrap-defrag-threshold-bytes", threshold}
	if size-inUse < threshold {
		n.logger.Info("Skipping defragmentation", sizes...)
		return nil
	}
	n.logger.Info("defragmenting", sizes...)
	if err := n.log.Defragment(ctx); err != nil {
		return err
	}
	after, inUse, err := n.log.Size(ctx)
	if err != nil {
		return fmt.Errorf("find how much of the store is free: %w", err)
	}
	n.logger.Info("finished defragmenting directory", "current-db-size-bytes-diff", after-size, "current-db-size-bytes", after, "current-db-size-in-use-bytes", inUse)
	return nil
}
