package mirror

import (
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The settings of a file are the entries that a restore writes for quotas, roles, users and authentication, and the lineage.
// Alarms are left out, as in any restore. The lineage lacks its tally, which changes with each write and so is in the header.

// lineageKind marks the setting that has the lineage. No entry has this kind.
const lineageKind = 0

func pointOf(ix *mvcc.Index) string {
	if p := ix.Lineage().Point(); p.Known {
		return p.String()
	}
	return ""
}

func settingsOf(ix *mvcc.Index) (all []kinetable.Setting, _ error) {
	if l := ix.Lineage(); l != nil {
		list := *l
		list.Tally = lineage.Tally{}
		all = append(all, kinetable.Setting{Kind: lineageKind, Data: list.Encode()})
	}
	m := ix.Metadata()
	m.Leases, m.Alarms, m.Standby = nil, nil, mvcc.Standby{}
	err := mvcc.NewRestorer(0, func(e drivers.Entry) error {
		all = append(all, kinetable.Setting{Kind: e.Kind, Data: e.Meta})
		return nil
	}).Finish(m)
	return all, err
}

// Settings is what a store has beside its keys and leases.
type Settings struct {
	*mvcc.Metadata
	// Lineage is nil if it is unknown.
	Lineage *lineage.Lineage
}

// DecodeSettings reads the settings of a file.
func DecodeSettings(h kinetable.Header, rows []kinetable.Setting) (s Settings, _ error) {
	var entries []drivers.Entry
	for _, row := range rows {
		if row.Kind != lineageKind {
			entries = append(entries, drivers.Entry{Position: int64(len(entries) + 1), Kind: row.Kind, Meta: row.Data})
		} else if s.Lineage = lineage.Decode(row.Data); s.Lineage != nil {
			s.Lineage.Tally = lineage.ParsePoint(h.Point).Tally
		}
	}
	b := mvcc.NewIndex().Edit(false)
	if err := b.Load(entries); err != nil {
		return s, fmt.Errorf("read the users and quotas in the file: %w", err)
	}
	s.Metadata = b.Index(drivers.End{Position: int64(len(entries))}).Metadata()
	return s, nil
}

// Finish ends a new log that begins at a revision. The new store gives up the writes that only a replaced store has.
// That store's lineage may be nil.
func (s Settings) Finish(r *mvcc.Restorer, revision int64, replaced *lineage.Lineage) error {
	if err := r.Finish(s.Metadata); err != nil || s.Lineage == nil {
		return err
	}
	return r.Descend(s.Lineage.Restore(revision).Waive(replaced.Points()...), revision)
}
