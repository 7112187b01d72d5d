package migrate

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable/kineconv"
)

// fromKine converts kine's table into an etcd database file at path. It then reads the table in another way, and returns the audit
// that the file must match.
func (m *migration) fromKine(ctx context.Context, p Place, path string) (audit *kineconv.Audit, err error) {
	db, err := p.openKine(ctx)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	if err := m.checkTakeover(ctx, p); err != nil {
		return nil, err
	}
	err = db.View(ctx, func(v *kinetable.View) error {
		if err := m.checkKine(ctx, v); err != nil {
			return err
		}
		if left, err := v.Shorten(ctx, m.roomForRows()); err != nil {
			return err
		} else if left != "" {
			m.notes = append(m.notes, left)
		}
		k, meta, err := m.copyKine(ctx, v, path)
		if err != nil {
			return err
		}
		m.lost = append(m.lost, k.Lost()...)
		if compact := k.Whole(); compact > 0 {
			m.lost = append(m.lost, kineconv.Shortened(compact))
			v.CompactTo(compact)
			if err := os.Remove(path); err != nil {
				return err
			}
			if k, meta, err = m.copyKine(ctx, v, path); err != nil {
				return err
			}
		}
		m.notes = append(m.notes, k.Notes(meta)...)
		audit, err = kineconv.AuditTable(ctx, v, m.countRows("reading it the other way", v))
		return err
	})
	return audit, err
}

// roomForRows returns how many bytes of kine's rows a target takes, with room to grow. Members must get the same log, whatever their disks have.
func (m *migration) roomForRows() int64 {
	room := m.quota() / 2
	if m.To.Kind == KeelsonDir && !m.toSeveralMembers() && !m.Written {
		const copies = 6 // the source's and the target's temporary files, and the store, each with pages that may be half empty
		room = min(room, mounts.SpaceOf(m.dir).Free/copies, mounts.SpaceOf(filepath.Dir(m.To.Where)).Free/copies)
	}
	return room
}

// checkTakeover refuses a table whose rows "keelson kine drop" has removed. It records a loss if the table is only out of date.
func (m *migration) checkTakeover(ctx context.Context, p Place) error {
	if p.Dialect == kinetable.MySQL {
		return nil
	}
	db, err := p.openKine(ctx)
	if err != nil {
		return err
	}
	defer db.Close()
	// Ignore an error: the reading of the table reports damage with better advice, or is allowed to go on.
	var marks kinetable.Marks
	if p.Dialect == kinetable.SQLite {
		marks, _ = db.Marks(ctx)
	}
	switch status, _ := db.Status(ctx); {
	case status.Sealed && status.Phase == kinetable.Free && marks.ID != 0:
		return errors.New("it is sealed, because Keelson runs on it or has not stopped cleanly. Give Keelson's store instead, or run keelson kine release on a copy of the file")
	case status.Dropped:
		return errors.New("its rows were removed by keelson kine drop. Give Keelson's store instead: see docs/advanced/kine.md")
	case status.Phase == kinetable.Owned:
		m.lost = append(m.lost, "Keelson has taken over this table, so it lacks all later writes. To copy them too, give Keelson's store: see docs/advanced/kine.md")
	}
	return nil
}

// checkKine surveys the table, and returns an error for damage. If m.allowDamage is set, the damage is recorded in m.damage and m.hidden instead.
func (m *migration) checkKine(ctx context.Context, v *kinetable.View) error {
	m.Progress("looking for damage", 0, 0)
	err := v.Check(ctx)
	if err == nil || m.allowDamage {
		current := v.State().Current
		if err := v.Survey(ctx, func(id int64) {
			if id%1024 == 0 {
				m.Progress("choosing the rows", id, current)
			}
		}); err != nil {
			return err
		}
	}
	if !m.allowDamage || !errors.Is(err, kinetable.ErrDamaged) {
		return err
	}
	m.damage = append(m.damage, err.Error())
	m.hidden, err = v.Hidden(ctx)
	return err
}

// copyKine converts the table's rows and writes them to a new file.
func (m *migration) copyKine(ctx context.Context, v *kinetable.View, path string) (k *kineconv.Converter, meta *etcdfile.Meta, err error) {
	err = etcdfile.WriteFile(path, func(w *etcdfile.Writer) (_ *etcdfile.Meta, err error) {
		if k, meta, err = kineconv.Convert(ctx, v, w.Add, m.countRows("reading", v)); err != nil {
			return nil, err
		}
		return meta.Complete(), nil
	})
	return k, meta, err
}

// countRows returns a function that reports the progress of a pass over the table.
func (m *migration) countRows(step string, v *kinetable.View) func(*kinetable.Change) {
	var done int64
	return func(*kinetable.Change) {
		if done++; done%progressRows == 0 {
			m.Progress(step, done, v.State().Rows)
		}
	}
}
