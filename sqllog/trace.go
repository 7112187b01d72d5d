package sqllog

import (
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/base/spans"
)

// traceBatch returns the recorder for the work on a batch, or nil if none of its calls is traced.
func traceBatch(batch []*call) spans.Recorder {
	if !slices.ContainsFunc(batch, func(c *call) bool { return c.queued.Running() }) {
		return nil
	}
	steps := spans.NewBatch(len(batch))
	for _, c := range batch {
		c.steps = steps
	}
	return steps
}

// traced returns the context for the work on d.
func (d *decision) traced(ctx context.Context) context.Context {
	if d.steps == nil {
		return ctx
	}
	return spans.With(ctx, d.steps)
}
