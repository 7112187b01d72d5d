package catalog

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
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

// A failover or a dump that is read in can take the catalog in Postgres back. The host then compares it with its last snapshot, and holds
// the stores whose changes are lost.

// snapshot is the stored catalog at one moment.
type snapshot struct {
	listing *Listing
	stamp   string
	rows    map[string]change // the last change of each entry
}

type change struct {
	version int64
	stamp   string
}

func (s *snapshot) lineage() lineage { return parseLineage(s.listing.Version, s.stamp) }

// continues reports whether s may descend from an earlier snapshot. It is false only with proof, because a wrong hold shuts a customer out.
func (s *snapshot) continues(seen *snapshot) bool {
	if seen.listing.Version == 0 {
		return true
	}
	l, head := s.lineage(), seen.lineage()[0]
	if l.passesOver(head) {
		return false
	}
	// An honest change has a version above the one seen. That also shows entries that were put back without the table catalog.
	for name, row := range s.rows {
		if row != seen.rows[name] && row.version <= head.version {
			return false
		}
	}
	if slices.Contains(l, head) {
		return true
	}
	// An earlier release has cut the lineage, or this host was away for long.
	// A store needs two changes to vanish. An earlier release spends one version when it sees the catalog go back.
	for name, e := range seen.listing.Stores {
		if e.Exists() && s.listing.Stores[name] == nil && s.listing.Version == head.version+1 {
			return false
		}
	}
	return true
}

// holds returns the entries to write because s has lost changes of seen.
func (s *snapshot) holds(seen *snapshot, now time.Time) map[string]*Entry {
	fork, names := s.lineage().fork(seen.lineage()), maps.Clone(seen.rows)
	maps.Copy(names, s.rows)
	held := map[string]*Entry{}
	for name := range names {
		was, found := seen.listing.Stores[name], s.listing.Stores[name]
		known := seen.rows[name].version
		if was == nil {
			known = seen.listing.Version
		}
		// fork is 0 if the lineages are too short to tell where the two histories parted.
		unchangedInLost := was == nil || known <= fork
		changedInNew := found == nil || s.rows[name].version > fork
		switch {
		case seen.rows[name] == s.rows[name]:
		case fork > 0 && unchangedInLost && changedInNew: // only the new history has changed the entry, so nothing is lost
		case found != nil && found.Reviewed >= known: // another host has reported this loss, and an operator may have ended its hold
		default:
			if next := reconcile(was, found, now); next != found {
				next.Reviewed, held[name] = seen.listing.Version, next
			}
		}
	}
	return held
}

// completeSQL is false while pg_restore fills the tables, because that adds the keys last.
const completeSQL = `SELECT EXISTS (SELECT FROM pg_index JOIN pg_class ON oid = indrelid
	WHERE indisprimary AND reltype = pg_typeof(NULL::{schema}.catalog_stores))`

// holdLost stores the holds, with a version above all that this host has seen. So the versions of listings always rise.
// Until that is committed, the host keeps its snapshot, and tries again.
func (d *database) holdLost(ctx context.Context) error {
	if d.conn.TxStatus() != 'I' {
		if _, err := d.query(ctx, "ROLLBACK"); err != nil {
			return err
		}
	}
	h, err := d.head(ctx, beginSQL+headSQL+" FOR UPDATE")
	if err != nil {
		return err
	}
	switch rows, err := d.query(ctx, completeSQL); {
	case err != nil:
		return err
	case rows[0][0] != "t":
		return errors.New("the table catalog_stores has no primary key, as while a dump is read in")
	}
	found, err := d.load(ctx, 0)
	if err != nil {
		return err
	}
	if found.continues(d.snapshot) {
		d.snapshot = found
		_, err = d.query(ctx, "COMMIT")
		return err
	}
	return d.commit(ctx, found, max(found.listing.Version, d.listing.Version)+1, found.holds(d.snapshot, h.now))
}
