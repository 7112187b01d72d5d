package catalog

import (
	"slices"
	"time"
)

// WentBack holds a store out of service, because the stored catalog has lost a change of its entry.
type WentBack struct {
	// Seen is the entry that a host had seen last. It is nil if the store had been purged.
	Seen *Entry `json:"seen,omitempty"`
	// Missing says that the catalog had lost the whole store. Its entry was then written again, but its data may be gone.
	Missing bool `json:"missing,omitempty"`
	// Edited says that an operator has changed the store since.
	Edited bool      `json:"edited,omitempty"`
	Since  time.Time `json:"since"`
}

// Held reports whether the store admits nobody, whatever its state, until an operator has decided.
func (s *Entry) Held() bool { return s.WentBack != nil || s.Lost > 0 }

// Serves reports whether the store admits its clients.
func (s *Entry) Serves() bool { return s.State == Active && !s.Held() }

// damaged reports whether an entry could not be read. s may be nil.
func (s *Entry) damaged() bool { return s != nil && s.State == Damaged }

// LostLocation returns the location to which a lost restore had moved the store, or "".
func (s *Entry) LostLocation() string {
	if w := s.WentBack; w != nil && w.Seen != nil && w.Seen.ID == s.ID && w.Seen.Location != s.Location {
		return w.Seen.Location
	}
	return ""
}

// Alike reports whether two entries give the same clients the same data, on the same terms.
func Alike(a, b *Entry) bool {
	return a.ID == b.ID && a.Location == b.Location && a.State == b.State && a.Quota == b.Quota &&
		a.ClientCA == b.ClientCA && slices.Equal(a.ClientNames, b.ClientNames) &&
		a.ServerCert == b.ServerCert && a.ServerKey == b.ServerKey && slices.Equal(a.ServerNames, b.ServerNames)
}

// reconcile returns the entry to store if the catalog has gone back from seen to found. Either may be nil.
// It returns found if nothing is lost that matters, or if nothing can be told.
func reconcile(seen, found *Entry, now time.Time) *Entry {
	switch {
	case seen.damaged(), found.damaged(): // nothing can be compared
		return found
	case !seen.Exists() && !found.Exists(): // neither has had a client
		return found
	case seen != nil && seen.WentBack.undoneBy(found): // the lost entry is back
		return found
	case !found.Exists(): // the store's creation is lost
		return putBack(seen, found, now)
	}
	next := *found
	next.OneCopyDamaged = false
	switch {
	case !seen.Exists(): // a purge is lost, so the entry admits clients that were shut out
		next.WentBack = &WentBack{Since: now}
		return &next
	case !Alike(seen, found):
		next.WentBack = &WentBack{Seen: bare(seen), Since: now}
	case found.WentBack == nil:
		next.WentBack = seen.WentBack // the hold itself may have been lost
	}
	// The catalog may also have lost its note that the store's data have lost writes. That hold stays, unless an operator has accepted the
	// loss.
	if seen.ID == found.ID && seen.Lost >= found.Raised {
		next.Lost = max(next.Lost, seen.Lost)
	}
	if next.WentBack == found.WentBack && next.Lost == found.Lost {
		return found
	}
	return &next
}

// undoneBy reports whether an entry is the lost one, as when the old primary is brought back. w may be nil.
func (w *WentBack) undoneBy(found *Entry) bool {
	if w == nil || w.Edited {
		return false
	}
	if w.Seen == nil {
		return !found.Exists()
	}
	return found != nil && Alike(w.Seen, found)
}

// putBack returns the held entry of a store that the catalog has lost. It keeps the store's name, clients and backup from being given away.
func putBack(seen, found *Entry, now time.Time) *Entry {
	next := *seen
	next.OneCopyDamaged, next.Retired, next.WentBack = false, slices.Clone(seen.Retired), &WentBack{Seen: bare(seen), Missing: true, Since: now}
	if seen.WentBack != nil {
		next.WentBack.Seen, next.WentBack.Edited = seen.WentBack.Seen, seen.WentBack.Edited
	}
	if found != nil {
		for _, r := range found.Retired {
			if r.Location != next.Location && !next.HasRetired(r.Location) { // otherwise those data would never be dropped
				next.Retired = append(next.Retired, r)
			}
		}
	}
	return &next
}

// bare returns an entry without its own hold, so that holds never nest.
func bare(s *Entry) *Entry {
	next := *s
	next.WentBack, next.Retired, next.OneCopyDamaged = nil, nil, false
	return &next
}
