package process

import (
	"context"
	"fmt"
)

// defragFirst defragments at startup if the unused space reaches --bootstrap-defrag-threshold-megabytes. Log messages match etcd's.
func (p *Process) defragFirst(ctx context.Context) error {
	threshold := int64(p.opts.BootstrapDefragThreshold) << 20
	if threshold == 0 {
		return nil
	}
	size, inUse, err := p.log.Size(ctx)
	if err != nil {
		return fmt.Errorf("find how much of the store is free: %w", err)
	}
	sizes := []any{"current-db-size-bytes", size, "current-db-size-in-use-bytes", inUse, "bootstrap-defrag-threshold-bytes", threshold}
	if size-inUse < threshold {
		p.logger.Info("Skipping defragmentation", sizes...)
		return nil
	}
	p.logger.Info("defragmenting", sizes...)
	if err := p.log.Defragment(ctx); err != nil {
		return err
	}
	after, inUse, err := p.log.Size(ctx)
	if err != nil {
		return fmt.Errorf("find how much of the store is free: %w", err)
	}
	p.logger.Info("finished defragmenting directory", "current-db-size-bytes-diff", after-size, "current-db-size-bytes", after, "current-db-size-in-use-bytes", inUse)
	return nil
}
