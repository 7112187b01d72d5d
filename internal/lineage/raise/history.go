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
	// Outlasted is set if the backup shows that the store has gone on after a server could see this history (RA6).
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

// LostIn implements RA1, RA2 and RA6. An index that lags behind the store can make a history look lost.
func (h History) LostIn(ix *mvcc.Index) bool {
	switch {
	case h.Revision < ix.Raised():
		return false
	case h.Outlasted:
		return h.Revision > ix.Rev && h.Revision-ix.Rev < headroom.Unattended/2
	}
	return h.Lost || h.Revision > ix.Rev || ix.Lineage().LossTo(h.Lineage).Last > 0
}

// settingsLostIn implements RA7.
func (h History) settingsLostIn(ix *mvcc.Index) bool {
	return !h.Outlasted && h.Revision >= ix.Raised() && ix.Lineage().LossTo(h.Lineage).Settings
}

// loss is the result of a comparison. The zero value means that the store has not gone back.
type loss struct {
	// furthest is the lost history with the highest revision, or nil.
	furthest *History
	settings bool
	unknown  bool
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
