package verify

import (
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func (w *walk) entry(e *drivers.Entry) {
	w.sum.Entries++
	w.checkPosition(e.Position)
	r, err := mvcc.Decode(e)
	if err != nil {
		w.report("I1", e.Position, "the entry cannot be read: %v", err)
		return
	}
	if e.Damaged {
		w.damaged(e.Position, r.Changes)
	}
	for i := range r.Changes {
		w.change(e, &r.Changes[i])
	}
	switch {
	case r.Lease != nil && (r.Lease.ID == 0 || r.Lease.TTL <= 0 || r.Lease.Remaining < 0 || r.Lease.Remaining > r.Lease.TTL):
		w.report("I8", e.Position, "lease %x has an impossible TTL: %d s, with %d s left", r.Lease.ID, r.Lease.TTL, r.Lease.Remaining)
	case r.User != nil:
		w.authChange(e.Position, r.User.AuthChange)
		keep(w.users, r.User, string(r.User.Name), r.User.Removed)
	case r.Role != nil:
		w.authChange(e.Position, r.Role.AuthChange)
		keep(w.roles, r.Role, string(r.Role.Name), r.Role.Removed)
	case r.Auth != nil:
		w.authChange(e.Position, r.Auth.AuthChange)
		w.authEnabled = r.Auth.Enabled
	case r.Member != nil:
		w.member(e.Position, r.Member)
	case e.Kind == mvcc.KindMarker:
		w.marker(e.Position, r.Marker)
	case e.Kind == mvcc.KindCompaction:
		w.compaction(e.Position, r.Compact)
	}
}

// damaged reports an entry whose value is not what was written (rule I7).
func (w *walk) damaged(position int64, changes []mvcc.Event) {
	if len(changes) == 0 || changes[0].Tombstone() {
		w.report("I7", position, "the value of this entry is damaged; it belongs to no key")
		return
	}
	c, which := &changes[0], "an old version"
	if now := w.index.Get(c.Key, w.index.Rev); now != nil && now.Position == position {
		which = "the current version"
	}
	w.report("I7", position, "the value of key %q at revision %d is damaged; it is %s", c.Key, c.Main, which)
}

// checkPosition checks that positions ascend, without gaps above the highest scrubbed position (rule I1).
func (w *walk) checkPosition(position int64) {
	missing := max(w.position, w.bounds.Scrubbed) + 1
	switch {
	case position <= w.position:
		w.report("I1", position, "the entry follows position %d", w.position)
	case position > missing:
		w.report("I1", position, "positions %d to %d are missing, but the log is scrubbed only up to %d", missing, position-1, w.bounds.Scrubbed)
	}
	w.position = max(w.position, position)
}

// compaction checks that compact revisions rise (rule I7). It does not check for a compact revision above the current revision:
// walk.revision reports that problem at the next change of a key.
func (w *walk) compaction(position, rev int64) {
	if rev <= w.compact {
		w.report("I7", position, "a compaction at revision %d follows one at %d", rev, w.compact)
	}
	w.compact = max(w.compact, rev)
}

// marker checks that an mvcc.KindMarker entry raises the revision (rule I2).
func (w *walk) marker(position, rev int64) {
	if before := max(w.main, w.compact, 1); rev <= before {
		w.report("I2", position, "a marker of revision %d follows revision %d", rev, before)
	}
	w.main, w.sub = max(w.main, rev), 0
}

func (w *walk) change(e *drivers.Entry, c *mvcc.Event) {
	w.revision(c)
	if c.Tombstone() {
		w.tombstone(c)
		return
	}
	if !e.Damaged && len(e.Value) != int(c.Size) {
		w.report("I7", c.Position, "the value of key %q has %s, but its entry says %d", c.Key, units.Count(len(e.Value), "byte"), c.Size)
	}
	w.generation(c)
	w.keys[c.Key] = c.Version
}

// revision checks the order of main revisions and sub-revisions (rules I2 and I3).
func (w *walk) revision(c *mvcc.Event) {
	whole := c.Main > w.exactAfter() // the revision is not compacted, so it must be complete
	switch {
	case c.Main < 2:
		w.report("I2", c.Position, "a change has revision %d, but the first possible one is 2", c.Main)
	case c.Main < w.main:
		w.report("I2", c.Position, "revision %d follows revision %d", c.Main, w.main)
		return
	case c.Main <= w.compact:
		w.report("I2", c.Position, "revision %d follows a compaction at revision %d", c.Main, w.compact)
	case c.Main == w.main && (c.Sub <= w.sub || whole && c.Sub != w.sub+1):
		w.report("I3", c.Position, "revision %d: sub %d follows sub %d", c.Main, c.Sub, w.sub)
	case c.Main > w.main:
		w.next(c, whole)
	}
	if c.Main > w.main {
		w.sum.Revisions++
	}
	w.main, w.sub = max(w.main, c.Main), c.Sub
}

// next checks the first change of a revision.
func (w *walk) next(c *mvcc.Event, whole bool) {
	// An uncompacted revision must directly follow the previous revision or the compact revision. An empty store is at revision 1.
	if before := max(w.main, w.exactAfter(), 1); whole && c.Main != before+1 {
		w.report("I2", c.Position, "revision %d follows revision %d", c.Main, before)
	}
	if whole && c.Sub != 0 {
		w.report("I3", c.Position, "revision %d begins with sub %d", c.Main, c.Sub)
	}
}

// tombstone checks that the deleted key existed (rule I4).
func (w *walk) tombstone(c *mvcc.Event) {
	if _, exists := w.keys[c.Key]; !exists && c.Main > w.exactAfter() {
		w.report("I4", c.Position, "key %q is deleted at revision %d, but did not exist then", c.Key, c.Main)
	}
	delete(w.keys, c.Key)
}

// generation checks create_revision and version against the previous version (rule I4).
func (w *walk) generation(c *mvcc.Event) {
	prev, exists := w.keys[c.Key]
	ok := c.Create >= 2 && c.Create <= c.Main && c.Count >= 1 && (c.Count == 1) == (c.Create == c.Main)
	switch {
	case !ok:
	case c.Main > w.exactAfter() && exists:
		ok = c.Create == prev.Create && c.Count == prev.Count+1
	case c.Main > w.exactAfter():
		ok = c.Count == 1
	case exists && c.Create == prev.Create:
		ok = c.Count > prev.Count
	case exists:
		ok = c.Create > prev.Main // the key was deleted and created again, and the tombstone was scrubbed
	}
	if ok {
		return
	}
	if exists {
		w.report("I4", c.Position, "key %q at revision %d has create_revision %d and version %d, after create_revision %d and version %d at revision %d",
			c.Key, c.Main, c.Create, c.Count, prev.Create, prev.Count, prev.Main)
		return
	}
	w.report("I4", c.Position, "key %q at revision %d has create_revision %d and version %d, but did not exist before", c.Key, c.Main, c.Create, c.Count)
}

// exactAfter returns the revision after which the log must have every change. A standby leaves gaps while it copies.
func (w *walk) exactAfter() int64 {
	if w.index.Standby().Phase == mvcc.Copying {
		return w.index.Rev
	}
	return w.index.Compact
}
