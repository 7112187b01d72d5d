package raft

import (
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/reminder"
)

// diskState tracks write failures of the Raft log or of the database. The two are written by different goroutines, and may be on different
// file systems.
type diskState struct {
	has      string
	failure  atomic.Pointer[error] // nil if the last write succeeded
	reminder reminder.Reminder
}

// setDiskError records the result of a write to d. When a failure begins or ends, setDiskError closes the channel that Log.Leader
// returns. This wakes the server, which can then transfer the leadership away from a member with a failing disk.
func (l *Log) setDiskError(d *diskState, err error) {
	old := d.failure.Load()
	switch {
	case err != nil:
		first := d.failure.Swap(&err) == nil
		if d.reminder.Due(err.Error()) {
			l.logger.Error("a disk cannot be written to, trying again", "has", d.has, "error", err)
		}
		if n := l.node.Load(); first && n != nil {
			n.changed.All()
		}
	case old != nil && d.failure.CompareAndSwap(old, nil):
		d.reminder.Over()
		l.logger.Info("the disk can be written to again", "has", d.has)
		if n := l.node.Load(); n != nil {
			n.changed.All()
		}
	}
}

func (l *Log) unwritable() error {
	for _, d := range []*diskState{&l.raftLog, &l.database} {
		if p := d.failure.Load(); p != nil {
			return *p
		}
	}
	return nil
}
