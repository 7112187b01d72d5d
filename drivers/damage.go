package drivers

import (
	"context"
	"fmt"
)

// DamagedValues is the error of a read that needs values which the log cannot return as they were written. The damage is limited to
// these values, so other reads and all writes may go on. The error matches ErrCorrupt.
type DamagedValues struct {
	// Positions lists the entries in ascending order. It is never empty.
	Positions []int64
	// Advice names the file or table, and the remedy. It is meant for the operator.
	Advice string
}

func (d *DamagedValues) Error() string {
	which := fmt.Sprintf("the value at position %d is", d.Positions[0])
	if more := len(d.Positions) - 1; more > 0 {
		which = fmt.Sprintf("the value at position %d and %d more are", d.Positions[0], more)
	}
	return fmt.Sprintf("%v: %s not what was written. %s", ErrCorrupt, which, d.Advice)
}

// Unwrap returns ErrCorrupt.
func (d *DamagedValues) Unwrap() error { return ErrCorrupt }

// Integrity describes how well a log is protected against damage.
type Integrity struct {
	// Unchecked is the position up to which entries may lack checksums, because an older Keelson wrote them. It is 0 once all entries
	// have checksums.
	Unchecked int64
	// Healed counts the damaged entries that were replaced with intact ones since the log was opened.
	Healed int64
}

// Checksummed is a Log that stores checksums (rule DR7).
type Checksummed interface {
	// Integrity returns what the log knows at present. It does no I/O.
	Integrity() Integrity
}

// DamageLoader is a Followed log that can load past damaged values.
type DamageLoader interface {
	// LoadDamaged is like Load with values, but treats damaged values as a scan with ScanOptions.Damaged does.
	LoadDamaged(ctx context.Context, fn func([]Entry) error) (Bounds, error)
}

// Uncacher is a Log whose file the operating system keeps in memory. That copy hides damage on the disk.
type Uncacher interface {
	// Uncache asks the operating system to drop its copy, so that the next reads come from the disk.
	Uncache() error
}

// Exposed is a Log in a database, whose rows other programs can change.
type Exposed interface {
	// Traces looks for signs of such changes. It is much cheaper than a scan.
	Traces(ctx context.Context) (Traces, error)
}

// Traces are reasons to read a log.
type Traces struct {
	// Missing is set if the log lacks rows.
	Missing bool
	// Updates changes soon after a row is updated, also by the driver itself.
	Updates int64
}

// Mender is a Checksummed log that takes back a damaged value from any source.
type Mender interface {
	// MendValue stores a value if it matches the checksum of the entry at a position, and reports whether it does. An entry that has
	// no checksums, or has damage outside of its value, is never mended. A crash may bring the damage back.
	MendValue(ctx context.Context, position int64, value []byte) (bool, error)
}
