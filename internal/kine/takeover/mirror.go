package takeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file converts between a store and a kept file of kine. writeKept brings the file up to an index, and restoreKept turns the file into
// the entries of a new log. They decide nothing, and know no SQL. Package kinetable describes the file.
//
// A revision identifies a change, so two states of one history have the same value for it. writeKept therefore reads only the values of
// revisions that the file lacks. It keeps nothing in the log for itself, and the commit loop does no work for it.

// keptSource is a store.
type keptSource struct {
	// Index returns the newest index that survives a crash. The file must never be ahead of the store's disk.
	Index func() *mvcc.Index
	// Values is sqllog.Store.PastValues.
	Values func(ctx context.Context, positions []int64) ([][]byte, error)
}

// writeKept reads at most so many values, or bytes, at once.
const valuesAtOnce, bytesAtOnce = 1024, 1 << 20

// writeKept brings a sealed file up to the source's present index, and returns that index. The file must have an earlier state of the same
// history. since is the index of that state, or nil if the caller does not have it. Write then compares all keys.
func writeKept(ctx context.Context, u *kinetable.Update, from keptSource, since *mvcc.Index) (*mvcc.Index, error) {
	for {
		w := &keptWriter{update: u, add: u.Put, source: from, index: from.Index()}
		if err := w.write(ctx, since); err != nil {
			return nil, err
		}
		if since = w.index; !w.incomplete {
			return w.index, describeKept(u, w.index)
		}
	}
}

// liveKeys calls add with each live key of a source that does not change.
func liveKeys(ctx context.Context, from keptSource, add func(*kinetable.KeptKey) error) error {
	w := &keptWriter{add: add, source: from, index: from.Index()}
	for key, v := range w.index.InLogOrder() {
		if err := w.apply(ctx, mvcc.Difference{Key: key, After: v}); err != nil {
			return err
		}
	}
	return w.flush(ctx)
}

// describeKept sets the revision and the point of the file, and its settings unless the file is turned off.
func describeKept(u *kinetable.Update, ix *mvcc.Index) error {
	u.Revision = ix.Rev
	u.Point = pointOf(ix)
	if u.Off != kinetable.NotOff {
		return nil
	}
	settings, err := settingsOf(ix)
	if err != nil {
		return err
	}
	return u.SetSettings(settings)
}

// keptIsCurrent reports whether Write would change nothing in a file that has the state of since.
func keptIsCurrent(h kinetable.Header, ix, since *mvcc.Index) bool {
	if ix.End == since.End {
		return true
	}
	if ix.Rev != since.Rev || h.Point != pointOf(ix) {
		return false
	}
	for range ix.LeasesChangedSince(since) {
		return false
	}
	settings, err := settingsOf(ix)
	return err == nil && h.HasSettings(settings)
}

// rowOverhead is about what a key takes in the file, beside its name and its value.
const rowOverhead = 64

// keptBytes estimates the space that so many keys take in the file. size is that of their names and values.
func keptBytes(keys, size int64) int64 { return (size + keys*rowOverhead) * 5 / 4 }

// keptLacks estimates the bytes that Write would add to a file at a revision. since is as for Write.
func keptLacks(ix, since *mvcc.Index, revision int64) int64 {
	var keys, size int64
	for d := range ix.KeysChangedSince(cmp.Or(since, mvcc.NewIndex())) {
		if d.After != nil && d.After.Main > revision {
			keys++
			size += int64(len(d.Key)) + int64(d.After.Size)
		}
	}
	return keptBytes(keys, size)
}

// keptWriter makes one pass of Write.
type keptWriter struct {
	update *kinetable.Update
	add    func(*kinetable.KeptKey) error
	source keptSource
	index  *mvcc.Index
	// waiting has the keys whose values are not read yet.
	waiting      []mvcc.Difference
	waitingBytes int
	// incomplete is set if a value was scrubbed meanwhile. Its key has changed again, so the next pass writes the key.
	incomplete bool
}

func (w *keptWriter) write(ctx context.Context, since *mvcc.Index) error {
	keys, err := w.differences(since)
	if err != nil {
		return err
	}
	for d := range keys {
		if err := w.apply(ctx, d); err != nil {
			return err
		}
	}
	if err := w.flush(ctx); err != nil {
		return err
	}
	return w.writeLeases(since)
}

func revisionOf(v *mvcc.Version) kinetable.Revision {
	return kinetable.Revision{Main: v.Main, Sub: v.Sub}
}

// differences yields what the file must change. Without since, a difference has either Before or After, and only After has a key.
func (w *keptWriter) differences(since *mvcc.Index) (iter.Seq[mvcc.Difference], error) {
	if since != nil {
		return w.index.KeysChangedSince(since), nil
	}
	inFile, err := w.update.Revisions()
	return func(yield func(mvcc.Difference) bool) {
		// skipDead yields the file's revisions below a live one. All are dead if it is nil.
		skipDead := func(live *mvcc.Version) bool {
			for ; len(inFile) > 0; inFile = inFile[1:] {
				r := inFile[0]
				if live != nil && cmp.Or(cmp.Compare(r.Main, live.Main), cmp.Compare(r.Sub, live.Sub)) >= 0 {
					break
				}
				if !yield(mvcc.Difference{Before: &mvcc.Version{Main: r.Main, Sub: r.Sub}}) {
					return false
				}
			}
			return true
		}
		for key, v := range w.index.InLogOrder() {
			switch {
			case !skipDead(v):
				return
			case len(inFile) > 0 && inFile[0] == revisionOf(v):
				inFile = inFile[1:]
			case !yield(mvcc.Difference{Key: key, After: v}):
				return
			}
		}
		skipDead(nil)
	}, err
}

func (w *keptWriter) apply(ctx context.Context, d mvcc.Difference) error {
	if d.After == nil {
		return w.update.Delete(revisionOf(d.Before))
	}
	w.waiting = append(w.waiting, d)
	w.waitingBytes += int(d.After.Size)
	if len(w.waiting) < valuesAtOnce && w.waitingBytes < bytesAtOnce {
		return nil
	}
	return w.flush(ctx)
}

func (w *keptWriter) flush(ctx context.Context) error {
	err := w.put(ctx, w.waiting)
	w.waiting, w.waitingBytes = w.waiting[:0], 0
	return err
}

func (w *keptWriter) put(ctx context.Context, keys []mvcc.Difference) error {
	if len(keys) == 0 {
		return nil
	}
	positions := make([]int64, len(keys))
	for i, d := range keys {
		positions[i] = d.After.Position
	}
	values, err := w.source.Values(ctx, positions)
	switch scrubbed := errors.Is(err, drivers.ErrScrubbed); {
	case scrubbed && len(keys) > 1:
		if err := w.put(ctx, keys[:len(keys)/2]); err != nil {
			return err
		}
		return w.put(ctx, keys[len(keys)/2:])
	case scrubbed && w.hasChanged(keys[0]):
		w.incomplete = true
		return w.deleteBefore(keys[0])
	case err != nil:
		return err
	}
	for i, d := range keys {
		v := d.After
		k := &kinetable.KeptKey{Revision: revisionOf(v), Name: d.Key, Value: values[i], Create: v.Create, Version: v.Count}
		k.Lease.ID = v.Lease
		if l := w.index.Lease(v.Lease); l != nil {
			k.Lease.TTL = l.TTL
		}
		// Each row takes the place of its predecessor at once. The last page then stays about as full, and SQLite moves few rows.
		if err := errors.Join(w.deleteBefore(d), w.add(k)); err != nil {
			return err
		}
	}
	return nil
}

func (w *keptWriter) deleteBefore(d mvcc.Difference) error {
	if d.Before == nil {
		return nil
	}
	return w.update.Delete(revisionOf(d.Before))
}

// hasChanged reports whether the source has a later state of a key than this pass.
func (w *keptWriter) hasChanged(d mvcc.Difference) bool {
	now := w.source.Index()
	v := now.Get(d.Key, now.Rev)
	return v == nil || revisionOf(v) != revisionOf(d.After)
}

func (w *keptWriter) writeLeases(since *mvcc.Index) error {
	if since == nil {
		since = mvcc.NewIndex()
		if err := w.update.RevokeAll(); err != nil {
			return err
		}
	}
	for before, after := range w.index.LeasesChangedSince(since) {
		if before != nil {
			if err := w.update.Revoke(kinetable.Lease{ID: before.ID, TTL: before.TTL}); err != nil {
				return err
			}
		}
		if after != nil {
			if err := w.update.Grant(kinetable.Lease{ID: after.ID, TTL: after.TTL}); err != nil {
				return err
			}
		}
	}
	return nil
}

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

// keptSettings is what a store has beside its keys and leases.
type keptSettings struct {
	*mvcc.Metadata
	// Lineage is nil if it is unknown.
	Lineage *lineage.Lineage
}

// decodeKeptSettings reads the settings of a file.
func decodeKeptSettings(h kinetable.Header, rows []kinetable.Setting) (s keptSettings, _ error) {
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
func (s keptSettings) Finish(r *mvcc.Restorer, revision int64, replaced *lineage.Lineage) error {
	if err := r.Finish(s.Metadata); err != nil || s.Lineage == nil {
		return err
	}
	return r.Descend(s.Lineage.Restore(revision).Waive(replaced.Points()...), revision)
}

// restoreKept passes the keys of a kept file to r, and returns the file's settings and leases. The caller must discard the keys after an
// error. A lease gets its whole TTL again, as under kine.
func restoreKept(ctx context.Context, file *kinetable.DB, r *mvcc.Restorer) (keptSettings, error) {
	kept, err := file.ReadKept(ctx, func(k *kinetable.KeptKey) error {
		v := mvcc.Version{Main: k.Main, Sub: k.Sub, Create: k.Create, Count: k.Version, Lease: k.Lease.ID, Size: int32(len(k.Value))}
		return r.Put(k.Name, &v, k.Value)
	})
	if err != nil {
		return keptSettings{}, err
	}
	s, err := decodeKeptSettings(kept.Header, kept.Settings)
	if err != nil {
		return s, err
	}
	for _, l := range kept.Leases {
		s.Leases = append(s.Leases, mvcc.Lease{ID: l.ID, TTL: l.TTL})
	}
	return s, nil
}

// verifyKept reads a whole kept file. It returns kinetable.ErrChecksum or kinetable.ErrDamaged if Restore would.
func verifyKept(ctx context.Context, path string) error {
	file, err := kinetable.Open(ctx, kinetable.SQLite, path)
	if err != nil {
		return err
	}
	defer file.Close()
	_, err = file.ReadKept(ctx, func(*kinetable.KeptKey) error { return nil })
	return err
}
