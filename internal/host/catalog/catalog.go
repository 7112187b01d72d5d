package catalog

import (
	"context"
	"crypto/rand"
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
