package raise

import (
	"context"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// History is a history of the store that clients may have seen.
type History struct {
	// Name says where the history was found, such as "timeline 2 of the backup".
	Name string
	// Revision is the highest revision that the history is known to have reached.
	Revision int64
	// Lineage is nil if it is unknown.
	Lineage *lineage.Lineage
	// Lost is set if the store is known to lack revisions of the history.
	Lost bool
	// Outlasted is set if the backup shows that the store has gone on after a server could see this history.
	Outlasted bool
	// Unknown is set if the history stands for all that may have followed Revision. The raise then takes the floor from the clock.
	Unknown bool
}

// Evidence returns the histories that a store must be compared with. It must not wait for the network.
type Evidence func(context.Context, *mvcc.Index) []History

// Of returns the evidence that consists of these histories.
func Of(histories ...History) Evidence {
	return func(context.Context, *mvcc.Index) []History { return histories }
}

// LostIn reports whether the store must be raised above the history. An index that lags behind the store can make a history look lost.
func (h History) LostIn(ix *mvcc.Index) bool {
	switch {
	case h.Revision < ix.Raised():
		// An earlier raise has passed the history. So one loss makes one raise, however many servers learn of it, and however often they
		// restart.
		return false
	case h.Outlasted:
		// The history is a drill's or a clone's, and must not cost a healthy store its watches at each start. The exception is a history
		// that ends just ahead of the store, which would soon reach its revisions. Version 0.5 went on in spite of such a history.
		return h.Revision > ix.Rev && h.Revision-ix.Rev < headroom.Unattended/2
	}
	notReached := h.Revision > ix.Rev
	// The store may have passed the history's revisions since, and given them to other changes of keys.
	lacksChanges := ix.Lineage().LossTo(h.Lineage).Last > 0
	return h.Lost || notReached || lacksChanges
}

// settingsLostIn reports whether the store lacks changes of users, roles or quotas that the history has.
func (h History) settingsLostIn(ix *mvcc.Index) bool {
	return !h.Outlasted && h.Revision >= ix.Raised() && ix.Lineage().LossTo(h.Lineage).Settings
}

// loss is the result of a comparison. The zero value means that the store has not gone back.
type loss struct {
	// furthest is the lost history with the highest revision, or nil.
	furthest *History
	// settings is set if changes of users, roles or quotas are lost.
	settings bool
	// unknown is set if a lost history may have gone further than its revision.
	unknown bool
}

func lossIn(ctx context.Context, all []Evidence, ix *mvcc.Index) (l loss) {
	for _, evidence := range all {
		for _, h := range evidence(ctx, ix) {
			if h.LostIn(ix) && (l.furthest == nil || h.Revision > l.furthest.Revision) {
				l.furthest = &h
			}
			l.unknown = l.unknown || h.Unknown && h.LostIn(ix)
			l.settings = l.settings || h.settingsLostIn(ix)
		}
	}
	return l
}
