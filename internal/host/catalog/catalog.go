// Package catalog lists the stores of "keelson host", and finds the store of a client's certificate.
//
// The package must not know a store's data, sockets or flags. internal/host/DESIGN.md describes the host.
//
// # Certificates
//
// Every certificate is public, so a store can register anything as its authority, the CA of its clients. These rules keep it from the
// clients of others:
//
//   - An authority is its key. Subjects and key identifiers only say which keys to try.
//   - Check refuses a key that another rule has, unless both rules have names and those differ. It also refuses an authority that has
//     signed another rule's, or that another rule's has signed.
//   - Route refuses a certificate that fits two rules, and a chain that leads to one rule through the authority of another.
//   - An intermediate authority counts against another rule only if the client's certificates or that rule confirm it.
//
// Check cannot see that two authorities are related through a third that no store has registered. A client that presents the whole chain
// between them then reaches neither store. The clients of an intermediate authority should present it, so that the last rule protects them.
//
// # A catalog that goes back
//
// The stored catalog can go back, by a failover or a copy that is put back. An old entry would admit clients that were shut out, or lead
// to the data from before a restore. Only a Catalog that was open before can notice that:
//
//   - It never returns a listing that lacks a change which it has returned, unless that store is held. The hold is stored in the entry,
//     with the lost entry. Earlier releases read a held store as suspended.
//   - It holds a store only with proof that the catalog went back, and only if the entry differs in something that matters.
//   - A host that notices late does not hold a store again for a change that another host has reported.
package catalog

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// State says whether a store serves clients.
type State string

// Only an active store serves clients, unless it is held. A deleted store keeps its name, clients and data for KeepDeleted.
// A store that is being created has its name and clients, but no Location yet. A damaged store has only its name, because its stored
// entry cannot be read. That state is never stored.
const (
	Creating  State = "creating"
	Active    State = "active"
	Suspended State = "suspended"
	Deleted   State = "deleted"
	Damaged   State = "damaged"
)

// KeepDeleted is how long the data of a deleted or replaced store are kept.
const KeepDeleted = 24 * time.Hour

// HostTTL is how long a host at least counts as running after its last Read. Soon after that, AwaitHosts stops waiting for it.
const HostTTL = 10 * time.Second

// Entry describes one store. An entry in a Listing is immutable.
type Entry struct {
	Name string `json:"name"`
	// ID is the name with a random suffix. It stays for the store's life, and is the store's folder in the place for backups.
	ID string `json:"id"`
	// Location names the data: a directory under <data directory>/stores, or a schema. It is empty while the store is being created or
	// dropped.
	// No location is used twice, so a host with an old listing cannot lead a client to another customer's data.
	Location string `json:"location"`
	State    State  `json:"state"`

	// ClientCA has the authorities of the store's clients, in PEM. If it is empty, they are the host's --trusted-ca-file.
	ClientCA string `json:"client-ca,omitempty"`
	// ClientNames are the common names that the store admits. If there are none, it admits every certificate of ClientCA.
	ClientNames []string `json:"client-names,omitempty"`
	// ServerNames are the TLS server names for which the host shows ServerCert. ServerCert and ServerKey are PEM.
	ServerNames []string `json:"server-names,omitempty"`
	ServerCert  string   `json:"server-cert,omitempty"`
	ServerKey   string   `json:"server-key,omitempty"`

	// Quota is the store's --quota-backend-bytes. 0 stands for the host's.
	Quota int64 `json:"quota,omitempty"`

	Created time.Time `json:"created"`
	// DeletedAt is set in the state Deleted.
	DeletedAt time.Time `json:"deleted-at,omitzero"`
	// Retired lists the store's other locations. Each is dropped KeepDeleted after its time.
	Retired []Retired `json:"retired,omitempty"`
	// Replacing is set while the store is suspended because new data are made for it.
	Replacing Replacing `json:"replacing,omitzero"`

	// WentBack is set while the store is held because the catalog has lost a change of this entry.
	WentBack *WentBack `json:"went-back,omitempty"`
	// Reviewed is the version of the catalog up to which lost changes of this entry have been reported.
	// It keeps a host that notices the loss late from holding a store that an operator has released.
	Reviewed int64 `json:"reviewed,omitempty"`
	// Lost is set while the store is held because its data have lost writes. It is the highest revision that clients have seen.
	Lost int64 `json:"lost,omitempty"`
	// Raised is the revision that the store got when a loss was last accepted. A report of a lower one is late, and is ignored.
	Raised int64 `json:"raised,omitempty"`

	// Past has the stamps of the earlier entries of this name, the oldest first. An earlier release drops it when it changes the entry.
	Past []string `json:"past,omitempty"`
	// Recovering is set in the state Creating, if the data come from the backup.
	Recovering bool `json:"recovering,omitempty"`

	// OneCopyDamaged is set if one of the entry's two stored copies is damaged. The entry should be written again.
	OneCopyDamaged bool `json:"-"`
}

// HasRetired reports whether Retired lists a location.
func (s *Entry) HasRetired(location string) bool {
	return slices.ContainsFunc(s.Retired, func(r Retired) bool { return r.Location == location })
}

// Replacing describes a replacement of a store's data that has begun.
type Replacing struct {
	// Location is where the new data are made. It is also in Entry.Retired.
	Location string `json:"location"`
	// Former is the state that the store had before.
	Former State `json:"former"`
}

// Retired is a location that a store has left, or that is still being filled.
type Retired struct {
	Location string    `json:"location"`
	Since    time.Time `json:"since"`
	// Filling is set while somebody may be making data there.
	Filling bool `json:"filling,omitempty"`
	// Due means that the location is never used again, and may be dropped now.
	Due bool `json:"due,omitempty"`
}

// Listing is the whole catalog at one moment. It is immutable.
type Listing struct {
	// Version rises with each change. It is at least 1. The versions of a directory begin anew when it is opened.
	Version int64
	// Stores is keyed by name. An entry that has not changed between two listings of one Catalog is the same pointer.
	Stores map[string]*Entry
}

// Catalog is the stored list of stores. It is safe for concurrent use.
type Catalog interface {
	// Read returns the current listing. It costs one small query if nothing has changed. applied tells the other hosts up to which
	// version this host has carried the changes out, and that this host runs. The highest value counts, so a caller that only reads passes 0.
	Read(ctx context.Context, applied int64) (*Listing, error)
	// Update changes one entry durably. The callback gets the current listing while no other host can change it, and the catalog's
	// time. It returns the new entry, the same pointer for no change, or nil to remove the entry.
	// After a lost connection the callback is called again, and may find its own change. After an error the outcome is unknown.
	Update(ctx context.Context, name string, change func(all *Listing, now time.Time) (*Entry, error)) (*Listing, error)
	// AwaitHosts waits until every other running host has applied a version.
	AwaitHosts(ctx context.Context, version int64) error
	// Epoch changes when a Read finds that the database was restarted, promoted or read in from a dump. It may have lost writes then.
	Epoch() string
	Close() error
}

// NewID returns a store's name with a random suffix. The result is valid as the name of a directory and of a log in Postgres.
func NewID(name string) string {
	// The name of a log must not begin with a digit or with "pg_".
	if name == "pg" || name < "a" {
		name = "_" + name
	}
	return name + "_" + strings.ToLower(rand.Text()[:10])
}

// With returns the next listing, in which name has the entry s, or none if s is nil.
func (l *Listing) With(name string, s *Entry) *Listing {
	next := &Listing{Version: l.Version + 1, Stores: maps.Clone(l.Stores)}
	if s == nil {
		delete(next.Stores, name)
	} else {
		next.Stores[name] = s
	}
	return next
}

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
