package archive

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
)

// Catalog is what the names and the notes in a place say.
type Catalog struct {
	// Stores is sorted by ID.
	Stores []*StoreBackup
	// Strays are the other names in the folder of continuous backups, or a thousand of them.
	Strays []string

	place destination.Target
}

// StoreBackup is the continuous backup of one store.
type StoreBackup struct {
	ID StoreID
	// Timelines has the one with the highest claim first. No date decides that, because a machine that has lost its disk often has a
	// wrong clock.
	Timelines []*Timeline

	place destination.Target
	bad   badBases
	// compared is set once findForks has read the loose ends of this listing.
	compared bool
}

// List reads the catalog of a place.
func List(ctx context.Context, place destination.Target) (*Catalog, error) {
	return list(ctx, place, root)
}

func list(ctx context.Context, place destination.Target, prefix string) (*Catalog, error) {
	c, _, err := listWith(ctx, place, nil, func() (*names, error) { return listNames(ctx, place, prefix, nil) })
	return c, err
}

// listWith makes a catalog from a listing, and from the notes that have lineages. It returns those for the next call.
// If a server keeps replacing a note, the timeline's lineage stays unknown.
func listWith(ctx context.Context, place destination.Target, known lineageNotes, listNames func() (*names, error)) (*Catalog, lineageNotes, error) {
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

func (n *names) catalog(place destination.Target) (*Catalog, error) {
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
func (c *Catalog) Place() destination.Target { return c.place }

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

// A timeline has buried writes if the store lacks them, and no operator has given them up. Package standing decides that from the names
// and the notes alone. So the server that must keep such a timeline and the restore that must not pass over it always agree.

// Copy describes the timeline to package standing.
func (t *Timeline) Copy() standing.Copy {
	c := standing.Copy{Revision: t.Reached.Revision, Point: t.Lineage.Point(), Accepted: t.Noted(Accepted)}
	c.Timeline = &standing.Timeline{
		Lineage: t.Lineage, Number: t.ID.Number, Rank: t.Rank, Origin: origins[t.Reason],
		Began: t.Began.Revision, Reached: t.Reached.Revision, Branch: t.Trunk != nil, Contained: t.Noted(Contained),
	}
	for _, span := range t.Spans {
		c.Revision = span.Last.Revision
		c.Timeline.Spans = append(c.Timeline.Spans, standing.Span{First: span.First.Revision, Last: span.Last.Revision})
	}
	return c
}

var origins = map[Reason]standing.Origin{Restored: standing.AfterRestore, Gap: standing.AfterGap}

// Copies returns the Copy of each timeline.
func (s *StoreBackup) Copies() []standing.Copy {
	copies := make([]standing.Copy, len(s.Timelines))
	for i, t := range s.Timelines {
		copies[i] = t.Copy()
	}
	return copies
}

// Standings returns how each timeline, and then each of the other copies, stands to the store that writes the given timeline. If that is
// nil, the store is about to begin one.
func (s *StoreBackup) Standings(own *Timeline, others ...standing.Copy) []standing.Standing {
	copies := s.Copies()
	store := standing.Reference{AnyCluster: true, Timeline: &standing.Timeline{Number: math.MaxInt64}}
	if own != nil {
		c := own.Copy()
		store.Revision, store.Lineage, store.Timeline = c.Revision, own.Lineage, c.Timeline
		if i := slices.Index(s.Timelines, own); i >= 0 {
			copies[i] = c
		}
	}
	return standing.Of(store, append(copies, others...))
}

// Buried returns the timelines whose writes need an operator, for the store that writes the given one. The argument may be nil.
func (s *StoreBackup) Buried(own *Timeline) (buried []*Timeline) {
	for i, found := range s.Standings(own) {
		if found.Lacked() {
			buried = append(buried, s.Timelines[i])
		}
	}
	return buried
}

// Follows reports whether t goes on with the history of an older timeline, after a gap.
func (t *Timeline) Follows(older *Timeline) bool {
	return t.Copy().Timeline.Follows(older.Copy().Timeline)
}

// BuriedError means that the newest timeline lacks writes that others have. The caller must choose a timeline.
type BuriedError struct {
	Newest *Timeline
	Buried []*Timeline
}

func (e *BuriedError) Error() string {
	return fmt.Sprintf("the store was rolled back: its newest timeline %s reaches %s, but lacks the writes of %s",
		e.Newest.ID, e.Newest.Reached, DescribeLacked(e.Newest.Lineage, e.Buried))
}

// Describe names timelines, and says how far they reach.
func Describe(timelines []*Timeline) string { return DescribeLacked(nil, timelines) }

// DescribeLacked is like Describe. If it can, it also says which of their writes a store lacks.
func DescribeLacked(store *lineage.Lineage, timelines []*Timeline) string {
	const most = 5
	var all []string
	for _, t := range timelines[:min(len(timelines), most)] {
		text := fmt.Sprintf("timeline %s, which reaches %s", t.ID, t.Reached)
		if loss := store.LossTo(t.Lineage); loss != (lineage.Loss{}) {
			text += " and alone has " + loss.String()
		}
		all = append(all, text)
	}
	if more := len(timelines) - most; more > 0 {
		all = append(all, fmt.Sprintf("%d more", more))
	}
	return strings.Join(all, ", and ")
}

// Newest returns the timeline of the newest moment. It returns a *BuriedError if that moment passes over the writes of another one.
func (s *StoreBackup) Newest(ctx context.Context, identities []age.Identity) (*Timeline, error) {
	if err := s.FindBranches(ctx, identities); err != nil {
		return nil, err
	}
	end, err := newest(s.Timelines, false)
	if err != nil {
		return nil, err
	}
	if buried := s.Buried(end.timeline); len(buried) > 0 {
		return nil, &BuriedError{end.timeline, buried}
	}
	return end.timeline, nil
}

const (
	// markFolder lies outside of root, because a mark is no part of the backup. It is the only object that is overwritten.
	markFolder = "running/v1/"
	// maxMark is far more than the members of any cluster take.
	maxMark = 1 << 20

	// A backup must stand still for the interval of its server, and then for as long again, within these bounds.
	minSlack, maxSlack = time.Second, 30 * time.Second
	// MaxQuiet limits the sum.
	MaxQuiet = 150 * time.Second
)

// QuietTime returns how long the backup of a server with this interval must stand still before that server counts as gone.
func QuietTime(interval time.Duration) time.Duration {
	if interval <= 0 {
		return maxSlack
	}
	return min(interval+min(interval+minSlack, maxSlack), MaxQuiet)
}

// A Mark shows that a store runs although it uploads nothing, and says where.
type Mark struct {
	// Tag is random, so each mark differs from the one before. No clock is compared.
	Tag uint64 `json:"tag,string"`
	// Quiet is the time within which a store that runs uploads an object or another mark.
	Quiet   time.Duration  `json:"quiet_ns"`
	Cluster uint64         `json:"cluster,string"`
	Members []MarkedMember `json:"members"`
	// Issuer names the CA of the servers' certificates. It is "" without TLS, or if it is unknown.
	Issuer string `json:"issuer,omitempty"`
}

// MarkedMember is a server of the store.
type MarkedMember struct {
	Name       string   `json:"name"`
	PeerURLs   []string `json:"peer_urls,omitempty"`
	ClientURLs []string `json:"client_urls,omitempty"`
}

// WholeHost stands for a store in the mark of a host. That mark is in the host's destination, above the folders of its stores.
const WholeHost StoreID = 0

func markName(id StoreID) string {
	if id == WholeHost {
		return markFolder + "host.json"
	}
	return markFolder + id.String() + ".json"
}

// ReadHostMark is StoreBackup.ReadMark for the destination of a host.
func ReadHostMark(ctx context.Context, place destination.Target) (Mark, error) {
	return (&StoreBackup{ID: WholeHost, place: place}).ReadMark(ctx)
}

// PutMark replaces the mark of a store.
func PutMark(ctx context.Context, place destination.Target, id StoreID, m Mark) error {
	text, err := json.Marshal(m)
	if err != nil {
		return err
	}
	return place.PutObject(ctx, markName(id), text)
}

// MarkFile returns the path or URL of the store's mark.
func (s *StoreBackup) MarkFile() string { return s.place.String() + markName(s.ID) }

// ReadMark returns the store's mark, or the zero Mark if it has none.
func (s *StoreBackup) ReadMark(ctx context.Context) (m Mark, _ error) {
	text, err := s.place.ReadObject(ctx, markName(s.ID), 0, maxMark)
	if errors.Is(err, fs.ErrNotExist) {
		return m, nil
	}
	if err != nil {
		return m, err
	}
	if err := json.Unmarshal(text, &m); err != nil {
		return Mark{}, fmt.Errorf("%s is damaged (%w). If no server of that store runs, remove the file", s.MarkFile(), err)
	}
	return m, nil
}
