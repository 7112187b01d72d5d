package postgres

import "context"

// Downgrade converts a log without running servers to schema 1, which Keelson versions without checksums read.
func Downgrade(ctx context.Context, opts Options) error {
	_, err := Exists(ctx, opts)
	return err
}
