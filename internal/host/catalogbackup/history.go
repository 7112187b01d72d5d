package catalogbackup

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"

	"github.com/keelson-io/keelson/internal/host/catalog"
)

const (
	// root is no store's folder, because each ID has an underscore.
	root   = "catalog/"
	folder = root + "v1/"

	purged, unsealed = "purged", "none"
)

var (
	recordName = regexp.MustCompile(`^` + folder + `([a-z0-9-]+)/([0-9]{8})\.([a-z0-9_-]+)\.(\w+)\.(\w+)\.(\w+)$`)
	anyFormat  = regexp.MustCompile(`^` + root + `v[0-9]+/`)
)

// record is what the name of an object says.
type record struct {
	store                  string
	number                 int
	id, terms, stamp, seal string
}

func parseRecord(name string) (record, bool) {
	m := recordName.FindStringSubmatch(name)
	if m == nil || catalog.CheckName(m[1]) != nil {
		return record{}, false
	}
	number, err := strconv.Atoi(m[2])
	return record{m[1], number, m[3], m[4], m[5], m[6]}, err == nil
}

func (r record) String() string {
	return fmt.Sprintf("%s%s/%08d.%s.%s.%s.%s", folder, r.store, r.number, r.id, r.terms, r.stamp, r.seal)
}

// History has the records of one name, the newest first. It may be empty.
type History []record

func (h History) sort() {
	slices.SortFunc(h, func(a, b record) int { return cmp.Compare(b.String(), a.String()) })
}

func (h History) heads() History {
	if i := slices.IndexFunc(h, func(r record) bool { return r.number != h[0].number }); i >= 0 {
		return h[:i]
	}
	return h
}

// Present returns the ID of the store that has the name now, or "" if there is none.
func (h History) Present() string {
	for _, r := range h.heads() {
		if r.stamp != purged {
			return r.id
		}
	}
	return ""
}

// Stores yields the ID of each store that has had the name, the oldest first, and whether a head still has that store.
func (h History) Stores(yield func(id string, present bool) bool) {
	seen := map[string]bool{}
	for _, r := range slices.Backward(h) {
		if seen[r.id] {
			continue
		}
		seen[r.id] = true
		if !yield(r.id, slices.ContainsFunc(h.heads(), func(head record) bool { return head.id == r.id && head.stamp != purged })) {
			return
		}
	}
}

// Purged reports whether a record says that the store with this ID was purged. A purge is not recorded if the next store with the name is
// saved first.
func (h History) Purged(id string) bool {
	return slices.ContainsFunc(h, func(r record) bool { return r.id == id && r.stamp == purged })
}

// Newest returns the name of the newest object. The history must not be empty.
func (h History) Newest() string { return h[0].String() }

// LeadsTo reports whether an entry follows all heads: it descends from each, or has the same terms. After a purge only a store with a new
// ID follows. So a host that starts empty, or from an old copy, cannot bury the newer entries in the backup. e may be nil.
func (h History) LeadsTo(e *catalog.Entry) bool {
	for _, head := range h.heads() {
		switch {
		case head.stamp == purged:
			fromBeforePurge := e.Exists() && slices.ContainsFunc(h, func(r record) bool { return r.id == e.ID && r.number < head.number })
			if fromBeforePurge {
				return false
			}
		case e.Exists() && e.Terms() == head.terms:
		case e == nil || !slices.Contains(e.Past, head.stamp):
			return false
		}
	}
	return true
}

// next returns the record that would make an entry the head. It returns false if the entry is the head already. e may be nil.
func (h History) next(e *catalog.Entry, seal string) (record, bool) {
	if !e.Exists() {
		if h.Present() == "" {
			return record{}, false
		}
		return record{h[0].store, h[0].number + 1, h.Present(), purged, purged, unsealed}, true
	}
	if e.ServerKey == "" {
		seal = unsealed
	}
	r := record{e.Name, 1, e.ID, e.Terms(), e.Stamp(), seal}
	if len(h) == 0 {
		return r, true
	}
	r.number = h[0].number
	if slices.ContainsFunc(h.heads(), func(head record) bool { return head.stamp != r.stamp }) {
		r.number++
		return r, true
	}
	return r, seal != unsealed && !slices.Contains(h, r) // the same entry, for other recipients
}
