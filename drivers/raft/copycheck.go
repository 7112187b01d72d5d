package raft

import (
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// The code below keeps a copy from replacing a database that has other writes (R11).

// A CopyJudge reads one copy of another member's database while it arrives. It can tell two histories apart by their entries, where a scrub
// has removed the batch that would show it.
type CopyJudge interface {
	// Add takes the next entry, without its value. It must not keep the entry's bytes. An error interrupts the copy.
	Add(*drivers.Entry) error
	// Lacks names the writes of this member that the whole copy lacks, or returns "". It must not block.
	Lacks(end drivers.End) string
}

// copyCheck compares a copy with this member's log.
type copyCheck struct {
	// own is where this member's log ended when the fetch began. The flag "replaced" is set if the copy has another batch there.
	own      drivers.End
	replaced bool
	judge    CopyJudge // may be nil
}

func (l *Log) newCopyCheck() (v copyCheck) {
	v.own, _ = l.tail.ends()
	if l.opts.NewCopyJudge != nil {
		v.judge = l.opts.NewCopyJudge()
	}
	return v
}

func (v *copyCheck) add(rows []sqlite.Row) error {
	var e drivers.Entry
	for i := range rows {
		r := &rows[i]
		if r.Position == v.own.Position {
			v.replaced = !r.Closes(v.own.Batch)
		}
		if v.judge == nil {
			continue
		}
		e.Position, e.Kind, e.Meta = r.Position, r.Kind, r.Meta
		if err := v.judge.Add(&e); err != nil {
			return err
		}
	}
	return nil
}

// check is called for a whole copy, just before it is installed.
func (v *copyCheck) check(end drivers.End) error {
	if v.judge != nil {
		if writes := v.judge.Lacks(end); writes != "" {
			return fmt.Errorf("%w: this member has %s, which the leader's database lacks. %s", drivers.ErrDiverged, writes, refounded)
		}
	}
	if v.replaced {
		return fmt.Errorf("%w: the leader's database has another batch at position %d. %s", drivers.ErrDiverged, v.own.Position, refounded)
	}
	return nil
}
