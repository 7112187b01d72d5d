package catalog

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// The stamp of the whole catalog names its ancestors, the newest first. To earlier releases it is just a random text:
//
//	RANDOM L1 VERSION:ID VERSION:ID …
//
// An ID is the beginning of an ancestor's random part. A stamp of an earlier release has only the random part, so a lineage begins there.
const (
	lineageFormat = "L1"
	randomLength  = 26 // of rand.Text
	idLength      = 8
	maxAncestors  = 100
)

// ancestor is one version of the catalog.
type ancestor struct {
	version int64
	id      string
}

// lineage is a version of the catalog, and then its known ancestors without a gap. It is never empty.
type lineage []ancestor

// parseLineage reads a stamp. It stops at anything that it does not know, and its result is safe inside an SQL string.
func parseLineage(version int64, stamp string) lineage {
	own, rest, _ := strings.Cut(stamp, " ")
	l := lineage{{version, idOf(own)}}
	rest, known := strings.CutPrefix(rest, lineageFormat+" ")
	for field := range strings.FieldsSeq(rest) {
		text, id, _ := strings.Cut(field, ":")
		v, err := strconv.ParseInt(text, 10, 64)
		if !known || err != nil || v >= l[len(l)-1].version || id != idOf(id) || len(l) > maxAncestors {
			break
		}
		l = append(l, ancestor{v, id})
	}
	return l
}

func idOf(random string) string {
	id := []byte(random[:min(len(random), idLength)])
	return string(slices.DeleteFunc(id, func(c byte) bool { return (c < 'A' || c > 'Z') && (c < '0' || c > '9') }))
}

// child returns a new stamp for the version that follows l.
func (l lineage) child() string {
	var b strings.Builder
	b.WriteString(rand.Text()[:randomLength] + " " + lineageFormat)
	for _, a := range l[:min(len(l), maxAncestors)] {
		fmt.Fprintf(&b, " %d:%s", a.version, a.id)
	}
	return b.String()
}

// fork returns the newest version that two lineages share, or 0 if they are too short to tell.
func (l lineage) fork(other lineage) int64 {
	for _, a := range l {
		if slices.Contains(other, a) {
			return a.version
		}
	}
	return 0
}

// passesOver reports whether l certainly does not descend from a version.
func (l lineage) passesOver(a ancestor) bool {
	return l[len(l)-1].version <= a.version && !slices.Contains(l, a)
}
