package sqlite

import (
	"fmt"

	"golang.org/x/sys/unix"
)

// Uncache implements drivers.Uncacher.
func (l *Log) Uncache() error {
	raw, err := l.file.SyscallConn()
	if err != nil {
		return fmt.Errorf("uncache: %w", err)
	}
	var advised error
	if err = raw.Control(func(fd uintptr) { advised = unix.Fadvise(int(fd), 0, 0, unix.FADV_DONTNEED) }); err == nil {
		err = advised
	}
	if err != nil {
		return fmt.Errorf("uncache: %w", err)
	}
	return nil
}
