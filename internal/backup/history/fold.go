package history

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/server/history/historypb"
)

const (
	// foldAt is the smallest number of deleted keys that share a line.
	foldAt = 10
	// foldGap is the longest pause within one deletion. It exceeds the 30 seconds that Kubernetes gives a pod to stop.
	foldGap = time.Minute
	// maxHeld is how many lines may wait for the end of a deletion. The deletion then takes another line.
	maxHeld = 1 << 16
)

// folder passes changes on as lines, with one line for a deletion of many keys. Such a deletion is one of two things:
//   - One revision deletes the keys.
//   - One client deletes keys of one scope (see folder.scope), without a pause of foldGap, and nobody creates a key there meanwhile.
//     Other changes may lie in between, and keep their lines.
//
// Each change is counted in exactly one line. The changes may come oldest or newest first. A deletion's line stands where its first
// change came, so later lines wait until the deletion has ended.
type folder struct {
	q       *Query
	limit   int64 // lines; 0 is no limit
	reverse bool  // the changes come newest first, but the lines are wanted oldest first

	revision deletion             // the deletes of the current revision
	few      []*historypb.Change  // their changes, unless they are enough for a line
	open     map[string]*deletion // by scope
	held     []heldLine
	now      int64 // the time of the latest change that came

	lines int64
	back  []heldLine // with reverse: the finished lines
}

// heldLine is a change that is not passed on yet. If the deletion has enough keys, its line replaces the lines of its changes.
type heldLine struct {
	change   *historypb.Change
	deletion *deletion
}

// deletion sums up deletes.
type deletion struct {
	oldest    *historypb.Change
	last      int64 // the highest revision
	keys      int64
	prefix    string // of all keys
	scope     string
	namespace string
	seen      int64 // the time of the latest change that came
	passed    bool
}

func (d *deletion) add(c *historypb.Change) {
	if d.keys == 0 {
		d.oldest, d.prefix = c, string(c.Key)
	}
	if c.ModRevision < d.oldest.ModRevision {
		d.oldest = c
	}
	d.prefix = commonPrefix(d.prefix, c.Key)
	if c.Folded > 0 {
		d.prefix = commonPrefix(d.prefix, c.LastKey)
	}
	d.keys += max(c.Folded, 1)
	d.last = max(d.last, c.ModRevision)
	d.seen = c.UnixMs
}

func commonPrefix(a string, b []byte) string {
	n := 0
	for n < len(a) && n < len(b) && a[n] == b[n] {
		n++
	}
	return a[:n]
}

// newFolder returns a folder, and whether it needs the newest change first.
func (q *Query) newFolder() (f *folder, newest bool) {
	f = &folder{q: q, limit: q.Limit, reverse: q.wantsLast(), open: map[string]*deletion{}}
	return f, q.NewestFirst || f.reverse
}

// add takes the next change. It returns errEnough when the limit is reached.
func (f *folder) add(c *historypb.Change) error {
	if f.revision.keys > 0 && (c.Version != 0 || c.ModRevision != f.revision.last) {
		f.endRevision()
	}
	f.now = c.UnixMs
	if c.Version != 0 {
		if scope, _ := f.scope(c); c.Version == 1 && !strings.HasPrefix(string(c.Key), kube.Registry+"events/") {
			delete(f.open, scope) // an event does not count: Kubernetes makes one for each pod that it stops
		}
		f.held = append(f.held, heldLine{change: c})
		return f.release()
	}
	f.revision.add(c)
	if f.revision.keys < foldAt {
		f.few = append(f.few, c)
	}
	return f.release()
}

// endRevision makes lines of the deletes of the current revision.
func (f *folder) endRevision() {
	if d := f.revision; d.keys >= foldAt {
		f.held = append(f.held, heldLine{d.oldest, &d})
	} else {
		for _, c := range f.few {
			f.join(c)
		}
	}
	f.revision, f.few = deletion{}, f.few[:0]
}

// join adds a single delete to the deletion in its scope.
func (f *folder) join(c *historypb.Change) {
	scope, namespace := f.scope(c)
	if c.EndedLease != 0 || scope == "" {
		f.held = append(f.held, heldLine{change: c})
		return
	}
	d := f.open[scope]
	if d == nil || paused(d.seen, c.UnixMs) || d.oldest.User != c.User || d.oldest.Certificate != c.Certificate {
		d = &deletion{scope: scope, namespace: namespace}
		f.open[scope] = d
	}
	d.add(c)
	if d.keys < foldAt {
		f.held = append(f.held, heldLine{c, d})
	}
}

func paused(a, b int64) bool { return max(a-b, b-a) > foldGap.Milliseconds() }

// scope names the keys whose deletes may share a line with that of c: those of its namespace in Kubernetes, or else those in its
// directory. It returns "" for a namespace's own key, which keeps its line.
func (f *folder) scope(c *historypb.Change) (scope, namespace string) {
	key, prefix := string(c.Key), kube.Registry
	if f.q.Keys.Namespace != "" {
		prefix = f.q.Keys.Prefix
	}
	if rest, ok := strings.CutPrefix(key, prefix); ok {
		switch resource, namespace := kube.PlaceOf(rest); {
		case resource == "namespaces":
			return "", ""
		case namespace != "":
			return "namespace " + namespace, namespace
		}
	}
	return "directory " + key[:strings.LastIndexByte(key, '/')+1], ""
}

// release passes on the lines that no later change can alter.
func (f *folder) release() error {
	for len(f.held) > 0 {
		line := f.held[0]
		d := line.deletion
		if d != nil && f.open[d.scope] == d {
			if !paused(d.seen, f.now) && len(f.held) <= maxHeld {
				return nil
			}
			delete(f.open, d.scope)
		}
		f.held[0] = heldLine{}
		f.held = f.held[1:]
		switch {
		case d == nil || d.keys < foldAt:
			line.deletion = nil
		case d.passed:
			continue
		default:
			line.change = d.oldest
			d.passed = true
		}
		if f.reverse {
			f.back = append(f.back, line)
		} else if err := f.emit(line); err != nil {
			return err
		}
		f.lines++
		if f.lines == f.limit {
			return errEnough
		}
	}
	return nil
}

// finish passes on what is left. It reports whether the limit was reached.
func (f *folder) finish() (enough bool, err error) {
	if f.limit == 0 || f.lines < f.limit {
		f.endRevision()
		clear(f.open)
		if err := f.release(); err != nil && !errors.Is(err, errEnough) {
			return false, err
		}
	}
	slices.SortFunc(f.back, func(a, b heldLine) int {
		return cmp.Or(cmp.Compare(a.change.ModRevision, b.change.ModRevision), cmp.Compare(a.change.Sub, b.change.Sub))
	})
	for _, line := range f.back {
		if err := f.emit(line); err != nil {
			return false, err
		}
	}
	return f.limit > 0 && f.lines == f.limit, nil
}

func (f *folder) emit(line heldLine) error {
	item := Item{Change: line.change}
	if d := line.deletion; d != nil {
		item.Deletion = &Deletion{Keys: d.keys, Last: d.last, Prefix: d.prefix, Namespace: d.namespace}
	}
	return f.q.Item(item)
}
