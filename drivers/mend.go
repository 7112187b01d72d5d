package drivers

import "context"

// Mender is a Checksummed log that takes back a damaged value from any source.
type Mender interface {
	// MendValue stores a value if it matches the checksum of the entry at a position, and reports whether it does. An entry that has
	// no checksums, or has damage outside of its value, is never mended. A crash may bring the damage back.
	MendValue(ctx context.Context, position int64, value []byte) (bool, error)
}
