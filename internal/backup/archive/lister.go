package archive

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"sort"
	"strings"
	"sync/atomic"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/destination"
)

// A bucket that refuses deletes keeps the sources of every merged object: 500,000 names a month. Two measures keep such a place cheap.
//
//   - To save memory, a listing leaves out the sources of merged objects. See folderNames.thin.
//   - To save requests, a Lister skips the names that it has left out before, and takes the merged objects among them from its memory.
//     It does that only in a bucket that lists in order, and never near the end of a timeline. Now and then it reads all names again,
//     so rarely that this costs one page for each listing.

const (
	// pageNames is the size of a page of a listing.
	pageNames = 1000
	// listedSources is how many of the oldest sources stay in a listing. The server removes them when it may, and the next ones appear.
	listedSources = 2000
	// maxStrays limits Catalog.Strays.
	maxStrays = 1000
	// recentMerges is more than the number of objects at the end of a timeline that were merged once, and will be merged again.
	recentMerges = 64
)

// Lister lists one place again and again. The zero value is ready, and safe for concurrent use.
type Lister struct {
	last         atomic.Pointer[memory]
	lineageNotes atomic.Pointer[lineageNotes]
}

// memory is what a listing leaves to the next one. It never changes.
type memory struct {
	settled map[folderID]settled // of the large timelines
	// uses is the number of listings until all names are read again.
	uses int
}

// settled has the log objects that begin before a position, in the order of their names. No merge will take them.
type settled struct {
	logs  []*Object
	until int64
}

type folderID struct {
	store    StoreID
	timeline TimelineID
}

// List is like the function List. Timeline.Omitted lacks the names that it has skipped.
func (l *Lister) List(ctx context.Context, place destination.Target) (*Catalog, error) {
	c, used, err := listWith(ctx, place, *cmp.Or(l.lineageNotes.Load(), new(lineageNotes)), func() (*names, error) {
		last := l.last.Load()
		n, err := listNames(ctx, place, root, last)
		if err == nil {
			l.last.CompareAndSwap(last, n.memory())
		}
		return n, err
	})
	if err == nil {
		l.lineageNotes.Store(&used)
	}
	return c, err
}

// ForgetNotes makes the next listing read the notes again.
func (l *Lister) ForgetNotes() { l.lineageNotes.Store(nil) }

// Changed must be called for each object that the caller has tried to write, or has found missing.
func (l *Lister) Changed(o *Object) {
	if m := l.last.Load(); m != nil && o.Kind == KindLog && o.From.Position < m.settled[folderID{o.Store, o.Timeline}].until {
		l.last.Store(nil)
	}
}

// names collects one listing.
type names struct {
	folders map[folderID]*folderNames
	strays  []string
	newer   bool // the place has a later format

	known     *memory // may be nil
	count     int
	previous  string
	unordered bool
	// The names after skipFrom, up to skipTo, were taken from memory.
	skipFrom, skipTo string
}

func listNames(ctx context.Context, place destination.Target, prefix string, known *memory) (n *names, err error) {
	err = place.ScanObjects(ctx, prefix, func() destination.Visitor {
		n = &names{folders: map[folderID]*folderNames{}, known: known}
		return n.add
	})
	if err != nil {
		return nil, fmt.Errorf("list the backup: %w", err)
	}
	return n, nil
}

var otherFormat = regexp.MustCompile(`^` + root + `v[0-9]+/`)

func (n *names) add(name string, size int64) (skipTo string) {
	if name == n.previous || n.skipFrom < name && name <= n.skipTo {
		return ""
	}
	n.unordered = n.unordered || name < n.previous
	n.previous = name
	n.count++
	switch o, ok := parseName(name); {
	case ok:
		o.Size = size
		return n.addObject(name, o)
	case strings.HasSuffix(name, "/"): // some tools store folders as objects
	case !strings.HasPrefix(name, folder) && otherFormat.MatchString(name):
		n.newer = true
	case len(n.strays) < maxStrays:
		n.strays = append(n.strays, name)
	}
	return ""
}

func (n *names) addObject(name string, o *Object) (skipTo string) {
	id := folderID{o.Store, o.Timeline}
	f := n.folders[id]
	if f == nil {
		f = &folderNames{thinAt: listedSources + pageNames}
		n.folders[id] = f
	}
	if o.Kind != KindLog {
		f.others = append(f.others, o)
		return ""
	}
	f.logs = append(f.logs, o)
	if len(f.logs) < f.thinAt || n.unordered {
		return ""
	}
	f.thin(o.From.Position)
	if f.omitted == 0 || n.known == nil {
		return ""
	}
	known := n.known.settled[id]
	if known.until <= o.From.Position {
		return ""
	}
	// The listing stops within a merged object. Take all of that one from memory, or its sources so far would look like a branch.
	from := f.logs[slices.IndexFunc(f.logs, func(l *Object) bool { return l.To.Position > o.From.Position })].From.Position
	f.logs = append(f.logs[:before(f.logs, from)], known.logs[before(known.logs, from):]...)
	n.skipFrom, n.skipTo = name, fmt.Sprintf("%s%s-%012d", prefix(id.store, id.timeline), KindLog, known.until)
	return n.skipTo
}

// before counts the log objects that begin before a position. They must be sorted.
func before(logs []*Object, position int64) int {
	return sort.Search(len(logs), func(i int) bool { return logs[i].From.Position >= position })
}

// memory returns what the next listing may rely on, or nil.
func (n *names) memory() *memory {
	m := &memory{settled: map[folderID]settled{}, uses: n.count / pageNames}
	if n.known != nil {
		m.uses = n.known.uses - 1
	}
	for id, f := range n.folders {
		if f.omitted > 0 {
			m.settled[id] = f.settled()
		}
	}
	if n.unordered || m.uses <= 0 || len(m.settled) == 0 {
		return nil
	}
	return m
}

// folderNames has the objects of one timeline.
type folderNames struct {
	// logs is in the order of the listing. sources has the sources of merged objects that are not left out.
	logs, sources, others []*Object
	omitted               int
	omittedBytes          int64
	// thinAt is the length of logs at which thin is due.
	thinAt int
}

// thin takes the sources of merged objects out of f.logs. All objects that begin before the position must have been listed.
//
// The sources must lead from the merged object's start to its end, with no other way on. Otherwise leaving them out could shorten a span,
// or hide the branch of a clone.
func (f *folderNames) thin(position int64) {
	from := map[drivers.End][]*Object{}
	var merged []*Object
	for _, o := range f.logs {
		from[o.From] = append(from[o.From], o)
		if o.Number > 0 && o.To.Position <= position {
			merged = append(merged, o)
		}
	}
	slices.SortStableFunc(merged, func(a, b *Object) int { return cmp.Compare(a.Number, b.Number) })
	for _, m := range merged {
		for _, source := range sourcesOf(m, from) {
			from[source.From] = slices.DeleteFunc(from[source.From], func(o *Object) bool { return o == source })
			if len(f.sources) < listedSources {
				f.sources = append(f.sources, source)
			} else {
				f.omitted++
				f.omittedBytes += source.Size
			}
		}
	}
	f.logs = slices.DeleteFunc(f.logs, func(o *Object) bool { return !slices.Contains(from[o.From], o) })
	f.thinAt = len(f.logs) + max(pageNames, len(f.logs)/2)
}

// sourcesOf returns the only chain of objects from the start of a merged one to its end, or nil.
func sourcesOf(merged *Object, from map[drivers.End][]*Object) (chain []*Object) {
	for at := merged.From; at != merged.To; at = chain[len(chain)-1].To {
		before := len(chain)
		for _, o := range from[at] {
			if o.Number < merged.Number || at != merged.From {
				chain = append(chain, o)
			}
		}
		if len(chain) != before+1 || at.Position >= merged.To.Position {
			return nil
		}
	}
	return chain
}

func (f *folderNames) settled() settled {
	recent := 0
	for _, o := range slices.Backward(f.logs) {
		recent += int(o.Number)
		if o.Number > 1 || recent > recentMerges {
			return settled{f.logs[:before(f.logs, o.From.Position)], o.From.Position}
		}
	}
	return settled{}
}
