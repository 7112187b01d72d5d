package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/backup"
)

// Catalog is what the names and the notes in a place say.
type Catalog struct {
	// Stores is sorted by ID.
	Stores []*StoreBackup
	// Strays are the other names in the folder of continuous backups, or a thousand of them.
	Strays []string

	place backup.Target
}

// StoreBackup is the continuous backup of one store.
type StoreBackup struct {
	ID StoreID
	// Timelines has the one with the highest claim first. No date decides that, because a machine that has lost its disk often has a
	// wrong clock.
	Timelines []*Timeline

	place backup.Target
	bad   badBases
	// compared is set once findForks has read the loose ends of this listing.
	compared bool
}

// List reads the catalog of a place.
func List(ctx context.Context, place backup.Target) (*Catalog, error) { return list(ctx, place, root) }

func list(ctx context.Context, place backup.Target, prefix string) (*Catalog, error) {
	c, _, err := listWith(ctx, place, nil, func() (*names, error) { return listNames(ctx, place, prefix, nil) })
	return c, err
}

// listWith makes a catalog from a listing, and from the notes that have lineages. It returns those for the next call.
// If a server keeps replacing a note, the timeline's lineage stays unknown.
func listWith(ctx context.Context, place backup.Target, known lineageNotes, listNames func() (*names, error)) (*Catalog, lineageNotes, error) {
	for attempt := 1; ; attempt++ {
		n, err := listNames()
		if err != nil {
			return nil, nil, err
		}
		c, err := n.catalog(place)
		if err != nil {
			return nil, nil, err
		}
		known, err = c.readLineages(ctx, known)
		switch {
		case err != nil && !errors.Is(err, fs.ErrNotExist):
			return nil, nil, err
		case err == nil || attempt == listings:
			return c, known, nil
		}
	}
}

func (n *names) catalog(place backup.Target) (*Catalog, error) {
	if n.newer {
		return nil, fmt.Errorf("%s: %w", place, ErrNewer)
	}
	c, found := &Catalog{place: place, Strays: n.strays}, map[StoreID][]*Timeline{}
	for id, f := range n.folders {
		t := newTimeline(id.timeline, slices.Concat(f.others, f.sources, f.logs))
		t.Omitted, t.OmittedBytes = f.omitted, f.omittedBytes
		t.sources = f.sources
		found[id.store] = append(found[id.store], t)
	}
	for id, timelines := range found {
		s := &StoreBackup{ID: id, Timelines: timelines, place: place}
		slices.SortFunc(s.Timelines, func(a, b *Timeline) int {
			return cmp.Or(cmp.Compare(b.Rank, a.Rank), cmp.Compare(b.ID.Number, a.ID.Number), cmp.Compare(b.ID.Tag, a.ID.Tag))
		})
		for _, t := range slices.Clone(s.Timelines) {
			if t.IsForked() {
				s.addBranches(t, t.LooseEnds())
			}
		}
		c.Stores = append(c.Stores, s)
	}
	slices.SortFunc(c.Stores, func(a, b *StoreBackup) int { return cmp.Compare(a.ID, b.ID) })
	slices.Sort(c.Strays)
	return c, nil
}

// Place returns the place that was listed.
func (c *Catalog) Place() backup.Target { return c.place }

// ParseStoreID reads a store's ID as a listing shows it.
func ParseStoreID(text string) (StoreID, error) {
	id, err := strconv.ParseUint(strings.TrimSpace(text), 16, 64)
	if err != nil || id == 0 {
		return 0, fmt.Errorf("%q is not the ID of a store: keelson backup list shows the IDs", text)
	}
	return StoreID(id), nil
}

// Store returns the store with this ID, or nil.
func (c *Catalog) Store(id StoreID) *StoreBackup {
	if i := slices.IndexFunc(c.Stores, func(s *StoreBackup) bool { return s.ID == id }); i >= 0 {
		return c.Stores[i]
	}
	return nil
}

// Retired reports whether an operator has given up the store, and no server has continued its backup since.
func (s *StoreBackup) Retired() bool { return s.Timelines[0].Noted(Retired) }

// Choose returns the store with this ID. An empty ID stands for the only store that is not retired.
func (c *Catalog) Choose(id string) (*StoreBackup, error) {
	active := slices.DeleteFunc(slices.Clone(c.Stores), (*StoreBackup).Retired)
	switch {
	case len(c.Stores) == 0:
		return nil, fmt.Errorf("%w in %s", ErrNoBackup, c.place)
	case id == "" && len(active) == 0:
		return nil, fmt.Errorf("%s has only retired stores: %w: %s", c.place, ErrSeveralStores, c.describe())
	case id == "" && len(active) == 1:
		return active[0], nil
	case id == "":
		return nil, fmt.Errorf("%s: %w: %s", c.place, ErrSeveralStores, c.describe())
	}
	wanted, err := ParseStoreID(id)
	if err != nil {
		return nil, err
	}
	if s := c.Store(wanted); s != nil {
		return s, nil
	}
	return nil, fmt.Errorf("%w of the store %s in %s, which holds %s", ErrNoBackup, wanted, c.place, c.describe())
}

func (c *Catalog) describe() string {
	const most = 10
	var all []string
	for _, s := range c.Stores[:min(len(c.Stores), most)] {
		all = append(all, fmt.Sprintf("%s up to %s", s.ID, s.Timelines[0].Reached))
	}
	if more := len(c.Stores) - most; more > 0 {
		all = append(all, fmt.Sprintf("and %d more", more))
	}
	return strings.Join(all, ", ")
}

// Revision returns the highest revision that any object of the store names.
func (s *StoreBackup) Revision() (rev int64) {
	for _, t := range s.Timelines {
		rev = max(rev, t.Reached.Revision)
	}
	return rev
}

// Timeline returns the timeline with this ID, or nil.
func (s *StoreBackup) Timeline(id TimelineID) *Timeline {
	if i := slices.IndexFunc(s.Timelines, func(t *Timeline) bool { return t.ID == id }); i >= 0 {
		return s.Timelines[i]
	}
	return nil
}

// Named returns the timeline with this ID or number. For an empty name it returns all timelines.
func (s *StoreBackup) Named(name string) ([]*Timeline, error) {
	if name = strings.ToLower(strings.TrimSpace(name)); name == "" {
		return s.Timelines, nil
	}
	var found []*Timeline
	var all []string
	for _, t := range s.Timelines {
		all = append(all, t.ID.String())
		if name == t.ID.String() || name == strconv.FormatInt(t.ID.Number, 10) {
			found = append(found, t)
		}
	}
	if len(found) != 1 {
		return nil, fmt.Errorf("%q: %w: the store has %s", name, ErrNoTimeline, strings.Join(all, ", "))
	}
	return found, nil
}

// Encrypted reports whether the store's backup is encrypted. The newest timeline with a base or with settings decides.
func (s *StoreBackup) Encrypted() bool {
	i := slices.IndexFunc(s.Timelines, func(t *Timeline) bool {
		_, known := t.Settings()
		return known || len(t.Bases) > 0
	})
	return i >= 0 && s.Timelines[i].Encrypted()
}
