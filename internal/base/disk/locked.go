package disk

import (
	"os"
	"syscall"
)

// Locked is an open file that may have an flock.
type Locked struct{ *os.File }

// Close releases the lock, and closes the file. Closing alone is not enough while this process starts another program: the child
// shares the lock until its exec, so the next attempt to lock would fail.
func (f Locked) Close() error {
	_ = syscall.Flock(int(f.Fd()), syscall.LOCK_UN) // the close releases it too, if later
	return f.File.Close()
}
