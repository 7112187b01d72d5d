package sqlite

import (
	"context"
	"math"
)

// SQLite searches its list of free pages for each page that a vacuum releases. So releasing a long list takes quadratic time.
// So each step of a scrub or a defragmentation ends by releasing the free pages above a limit: √(128 MiB × the file's size).
// The size at their start counts, and Run releases the rest as the file shrinks. The list can only grow longer with a negative
// Options.FreePages, or while saves are delayed or fail.

// freeScale is the file size at which the limit equals the whole file.
const freeScale = 128 << 20

// freeLimit returns how many bytes may be free in a file of the given size. The search then costs at most a constant for each page of the
// file. The limit is a quarter of a file of 2 GiB, and 2 GiB of a file of 32 GiB.
func (l *Log) freeLimit(total int64) int64 {
	return int64(math.Sqrt(float64(l.opts.Machine.Size(freeScale)) * float64(total)))
}

// freeing calls a function that frees pages, and then releases those above the limit. A failure of that second step is left to Run, which
// reports it.
func (l *Log) freeing(ctx context.Context, free func() error) error {
	total, inUse, sizeErr := l.Size(ctx)
	err := free()
	if err != nil || sizeErr != nil || l.opts.FreePages < 0 {
		return err
	}
	// A list that is already too long only stops growing. Otherwise one scrub could take minutes.
	for before := total - inUse; ; {
		total, inUse, err := l.Size(ctx)
		if err != nil || total-inUse <= max(before, l.freeLimit(total)) {
			return nil
		}
		if released := l.tryVacuumSlice(ctx); !released {
			return nil
		}
	}
}

// tryVacuumSlice is like vacuumSlice, but does nothing while saves are delayed or fail. It reports whether it has released pages.
func (l *Log) tryVacuumSlice(ctx context.Context) bool {
	if l.lockWriter(ctx) != nil {
		return false
	}
	defer l.unlockWriter()
	if len(l.checking) > 0 || l.held() || l.SaveFailed() {
		return false
	}
	err := l.vacuumLocked()
	return err == nil
}
