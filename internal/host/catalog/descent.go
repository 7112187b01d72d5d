package catalog

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"
)

// The code below records from which earlier entries an entry descends. So a copy elsewhere can be compared with it, without a clock.

// maxPast is how many changes of one name are remembered.
const maxPast = 64

// Exists reports whether an entry is that of a finished store. s may be nil.
// It is false for no entry, a store that is being created, and what is left of a purged one. None of them has had a client.
func (s *Entry) Exists() bool { return s != nil && s.Location != "" }

// Settled returns the store's state, apart from a replacement of its data.
func (s *Entry) Settled() State { return cmp.Or(s.Replacing.Former, s.State) }

// Terms returns a hash of the ID, the state and the settings. It is stored in backups, and must never change.
// It leaves out the server's key, which the certificate determines.
func (s *Entry) Terms() string {
	return shortHash(fmt.Sprintf("%+q %+q %d %+q %+q %+q %+q", s.ID, s.Settled(), s.Quota, s.ClientCA, s.ClientNames, s.ServerNames, s.ServerCert))
}

// Stamp returns a hash of the terms and of the changes that have led to them.
func (s *Entry) Stamp() string {
	return shortHash(fmt.Sprint(s.Past[max(len(s.Past)-1, 0):], s.Terms()))
}

func shortHash(text string) string { return fmt.Sprintf("%.8x", sha256.Sum256([]byte(text))) }

// Traced is a Catalog whose Update keeps Entry.Past.
type Traced struct {
	Catalog
	// KeepTombstones leaves an entry without data in place of a removed one. It proves the purge, until the caller has backed that up.
	KeepTombstones bool
}

// Update implements Catalog.
func (t Traced) Update(ctx context.Context, name string, change func(*Listing, time.Time) (*Entry, error)) (*Listing, error) {
	return t.Catalog.Update(ctx, name, func(all *Listing, now time.Time) (*Entry, error) {
		old := all.Stores[name]
		next, err := change(all, now)
		if err != nil || old == nil || next == old {
			return next, err
		}
		if old.Recovering && next.Exists() { // a recovered entry brings its own past
			return next, nil
		}
		past := pastAfter(old, next)
		if next == nil {
			if !t.KeepTombstones || len(past) == 0 {
				return nil, nil
			}
			next = &Entry{Name: name, ID: old.ID, State: Deleted, Reviewed: old.Reviewed}
		}
		traced := *next
		traced.Past = past
		return &traced, nil
	})
}

// pastAfter returns the past of the entry that replaces old. next may be nil.
func pastAfter(old, next *Entry) []string {
	past := slices.Clone(old.Past)
	holdEnds := old.WentBack != nil && old.WentBack.Seen != nil && (next == nil || next.WentBack == nil)
	termsChange := old.Exists() && (!next.Exists() || next.Terms() != old.Terms())
	switch {
	case holdEnds:
		// An operator has dealt with the lost changes. The backup may have the lost entry, and accepts only a descendant of it.
		past = append(past, old.WentBack.Seen.Stamp(), old.Stamp())
	case termsChange:
		past = append(past, old.Stamp())
	}
	return past[max(len(past)-maxPast, 0):]
}
