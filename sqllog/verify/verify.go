// Package verify checks a whole log for consistency. Operators run it as keelson check, and tests run it on the logs they wrote.
//
// A check reads the log twice. The first pass loads the index as a server does. The second pass also reads the values, and rebuilds
// the state with independent code. The two results are then compared.
//
// # Rules
//
// Each finding names one of the rules below, or the rule "storage". That rule stands for the driver's own check of pages, rows and whole
// batches (invariant I5 in sqllog/DESIGN.md).
//
// The rules check the invariants with the same numbers in sqllog/DESIGN.md.
//
//	I1  Positions ascend, without a gap above the highest scrubbed (deleted) position. The last entry is at Bounds.End.
//	I2  Main revisions rise by 1. They may skip numbers at a KindMarker entry, and at or below the compact revision (scrubs leave gaps).
//	I3  Sub-revisions count from 0 within a main revision. At or below the compact revision they may skip numbers too.
//	I4  create_revision and version are consistent with the key's previous version. Only existing keys are deleted.
//	I6  The index that a server loads has the same keys, versions and revisions as the log.
//	I7  The value of every live key exists and has the recorded length. No value is damaged. Compact revisions rise.
//	I8  Keys are attached to leases that exist, and leases list the keys attached to them.
//	I11 Auth revisions never decrease. The index is at the newest one, and has the same users and roles as the log. A user's roles are
//	    sorted and unique. Each of them, except root, must exist.
//	I12 A removed member has no later entry. The index has the same members as the log, all of one cluster. There is at most one
//	    founder (the cluster's first member) and at least one voter. No two members share a peer URL.
//
// The package knows only drivers.Log and the meaning of entries, and never writes. A Walk uses one goroutine, and stops where the
// log ended when the walk began. Several walks may run on one log, even while a server uses that log.
package verify

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Finding is one violation of a rule.
type Finding struct {
	// Rule is the name of the violated rule. The package comment lists the rules.
	Rule string `json:"rule"`
	// Position is the log position of the violation, or 0 if it has none.
	Position int64 `json:"position,omitempty"`
	// Text says what is wrong. It may contain keys, but never their values.
	Text string `json:"text"`
}

// String formats the finding as one line.
func (f Finding) String() string {
	if f.Position == 0 {
		return f.Rule + ": " + f.Text
	}
	return fmt.Sprintf("%s: position %d: %s", f.Rule, f.Position, f.Text)
}

// Summary describes the contents of a log.
type Summary struct {
	// Entries counts the entries that are present. Position is the log's last position. Scrubbed is the highest deleted position.
	Entries  int64 `json:"entries"`
	Position int64 `json:"position"`
	Scrubbed int64 `json:"scrubbed"`
	// Revision is the current revision. Compact is the compact revision, or -1 if the log was never compacted. Revisions counts the
	// revisions that still have changes in the log.
	Revision  int64 `json:"revision"`
	Compact   int64 `json:"compact_revision"`
	Revisions int64 `json:"revisions"`
	// Keys, Leases, Users and Roles count the objects that currently exist.
	Keys   int64 `json:"keys"`
	Leases int64 `json:"leases"`
	Users  int64 `json:"users"`
	Roles  int64 `json:"roles"`
	// Members counts the current members, and Removed the removed ones.
	Members int64 `json:"members"`
	Removed int64 `json:"removed_members"`
	// AuthRevision is the auth revision, and AuthEnabled says whether users must log in.
	AuthRevision int64 `json:"auth_revision"`
	AuthEnabled  bool  `json:"auth_enabled"`
	Findings     int64 `json:"findings"`
	// Unchecked is the position up to which entries may lack checksums. Damage in their bytes may go unnoticed.
	Unchecked int64 `json:"unchecked,omitempty"`
}

// Options configures a Walk.
type Options struct {
	// Report is called for every finding. Required.
	Report func(Finding)
	// Progress is called periodically. Its arguments have no unit: use only the ratio done/total. Optional.
	Progress func(done, total int64)

	// digestAlways makes walk.load drop the superseded entries after each part of the log. Only tests set it.
	digestAlways bool
}

// Walk checks a log, and reports inconsistencies as findings. It returns an error only if it cannot read the log to the end.
func Walk(ctx context.Context, log drivers.Log, opts Options) (Summary, error) {
	w := &walk{log: log, opts: opts, keys: make(map[string]mvcc.Version), authRev: 1, compact: -1,
		users: make(map[string]*mvcc.User), roles: make(map[string]*mvcc.Role),
		members: make(map[uint64]*mvcc.Member), removed: make(map[uint64]bool)}
	if opts.Progress == nil {
		w.opts.Progress = func(int64, int64) {}
	}
	if c, ok := log.(drivers.Checker); ok {
		err := c.Check(ctx, func(text string) { w.report("storage", 0, "%s", text) })
		if err != nil {
			return w.sum, err
		}
	}
	var err error
	if w.bounds, err = log.ReadIndex(ctx); err != nil {
		return w.sum, fmt.Errorf("read the bounds: %w", err)
	}
	if err := w.load(ctx); err != nil {
		return w.sum, fmt.Errorf("load the index: %w", err)
	}
	if err := w.scan(ctx); err != nil {
		return w.sum, fmt.Errorf("walk the log: %w", err)
	}
	w.checkEnd()
	w.compare()
	w.sum.Position, w.sum.Scrubbed = w.bounds.End.Position, w.bounds.Scrubbed
	w.sum.Revision, w.sum.Compact = w.index.Rev, w.index.Compact
	w.sum.Keys = w.index.Keys()
	if c, ok := log.(drivers.Checksummed); ok {
		w.sum.Unchecked = c.Integrity().Unchecked
	}
	for range w.index.Leases() {
		w.sum.Leases++
	}
	w.sum.Users, w.sum.Roles, w.sum.AuthRevision = int64(len(w.users)), int64(len(w.roles)), w.index.AuthRev
	w.sum.AuthEnabled = w.index.AuthEnabled()
	w.sum.Members, w.sum.Removed = int64(len(w.members)), int64(len(w.removed))
	return w.sum, nil
}

// walk is the state of one Walk.
type walk struct {
	log    drivers.Log
	opts   Options
	bounds drivers.Bounds
	index  *mvcc.Index // the index as a server loads it
	sum    Summary

	position    int64                   // the last position seen
	main        int64                   // the last revision seen
	sub         int32                   // the last sub-revision seen in that revision
	compact     int64                   // the last compact revision seen
	keys        map[string]mvcc.Version // the newest version of every live key
	authRev     int64                   // the last auth revision seen
	authEnabled bool
	users       map[string]*mvcc.User
	roles       map[string]*mvcc.Role
	members     map[uint64]*mvcc.Member
	removed     map[uint64]bool
	cluster     uint64 // the cluster ID of the first member seen
}

func (w *walk) report(rule string, position int64, format string, args ...any) {
	w.sum.Findings++
	w.opts.Report(Finding{Rule: rule, Position: position, Text: fmt.Sprintf(format, args...)})
}

// progress calls Options.Progress with the position that the first pass (0) or the second pass (1) has reached.
func (w *walk) progress(pass, position int64) {
	w.opts.Progress(pass*w.bounds.End.Position+position, 2*w.bounds.End.Position)
}

// load builds the index as a server does. It skips malformed entries: walk.scan reports them in the second pass.
func (w *walk) load(ctx context.Context) error {
	loader := mvcc.NewLoader()
	err := w.each(ctx, false, func(entries []drivers.Entry) {
		for i := range entries {
			if _, err := mvcc.Decode(&entries[i]); err != nil {
				continue
			}
			if err := loader.Load(entries[i : i+1]); err != nil {
				w.report("I6", entries[i].Position, "the entry cannot be loaded: %v", err)
			}
		}
		if loader.Due() || w.opts.digestAlways {
			loader.Digest()()
		}
		w.progress(0, entries[len(entries)-1].Position)
	})
	w.index = loader.Finish(w.bounds.End)
	return err
}

func (w *walk) scan(ctx context.Context) error {
	return w.each(ctx, true, func(entries []drivers.Entry) {
		for i := range entries {
			w.entry(&entries[i])
		}
		w.progress(1, w.position)
	})
}

func (w *walk) each(ctx context.Context, values bool, fn func([]drivers.Entry)) error {
	if w.bounds.End.Position == 0 {
		return nil
	}
	opts := drivers.ScanOptions{UpTo: w.bounds.End.Position, Values: values, Damaged: values}
	return w.log.Scan(ctx, opts, func(entries []drivers.Entry) error {
		fn(entries)
		return ctx.Err()
	})
}

// checkEnd compares the last entry's position with the bounds that the log reports (rule I1).
func (w *walk) checkEnd() {
	end := w.bounds.End.Position
	if w.position != end {
		w.report("I1", w.position, "the log's last entry is here, but the log says that it ends at %d", end)
	}
	if end > 0 && w.bounds.Scrubbed >= end {
		w.report("I1", end, "the log is scrubbed up to %d, but its last position must not be scrubbed", w.bounds.Scrubbed)
	}
}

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
		w.report("I7", c.Position, "the value of key %q has %s, but its entry says %d", c.Key, human.Count(len(e.Value), "byte"), c.Size)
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
