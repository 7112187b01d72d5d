package verify

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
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
