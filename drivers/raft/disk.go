package raft

import (
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/reminder"
)

// disk is where one of the two logs is kept. They may be of different file systems, and each is found out about by another goroutine.
type disk struct {
	has      string
	failure  atomic.Pointer[error] // what keeps this server from writing to it
	reminder reminder.Reminder
}

// noted remembers what keeps this server from writing to a disk, or that nothing does. Who follows Leader hears of it: a leader that
// cannot write refuses to append, and another member should lead.
func (l *Log) noted(d *disk, err error) {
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

// unwritable says why a disk cannot be written, if one cannot.
func (l *Log) unwritable() error {
	for _, d := range []*disk{&l.raftLog, &l.database} {
		if p := d.failure.Load(); p != nil {
			return *p
		}
	}
	return nil
}
