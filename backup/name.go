package backup

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/lineage"
)

// Backup describes one backup in a target.
type Backup struct {
	Cluster uint64
	// Time is when the snapshot was made, to the millisecond.
	Time time.Time
	// Revision is the last revision in the backup.
	Revision int64
	// Size is the length in bytes. It is not part of the name.
	Size int64
	// Encrypted reports whether the backup is an age file with the snapshot inside.
	Encrypted bool
	// Mark is set by a listing, and is usually empty. It is not part of the name.
	Mark Mark
	// Point is the backup's place in the lineage of its store. It is set by a listing too, and may be unknown.
	Point lineage.Point
}

// layout is the time format in names. It makes the names of one cluster sort by time.
const layout = "20060102T150405.000Z"

// Name returns the backup's file name: keelson-<cluster>-<UTC time>-<revision>.db. An encrypted backup's name ends in .db.age.
func (b Backup) Name() string {
	name := fmt.Sprintf("%s-%s-%d.db", clusterPrefix(b.Cluster), b.Time.UTC().Format(layout), b.Revision)
	if b.Encrypted {
		name += ".age"
	}
	return name
}

func clusterPrefix(cluster uint64) string { return fmt.Sprintf("%s%016x", namePrefix, cluster) }

const namePrefix = "keelson-"

var nameForm = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^keelson-([0-9a-f]{16})-([0-9]{8}T[0-9]{6}\.[0-9]{3}Z)-([0-9]{1,19})\.db(\.age)?$`)
})

// Parse is the inverse of Backup.Name. It returns false for any other name.
func Parse(name string) (Backup, bool) {
	m := nameForm().FindStringSubmatch(name)
	if m == nil {
		return Backup{}, false
	}
	cluster, err1 := strconv.ParseUint(m[1], 16, 64)
	at, err2 := time.Parse(layout, m[2])
	revision, err3 := strconv.ParseInt(m[3], 10, 64)
	b := Backup{Cluster: cluster, Time: at, Revision: revision, Encrypted: m[4] != ""}
	return b, err1 == nil && err2 == nil && err3 == nil && b.Name() == name
}

// ofCluster returns the backups of a cluster, newest first.
func ofCluster(cluster uint64, all []Backup) []Backup {
	own := slices.DeleteFunc(slices.Clone(all), func(b Backup) bool { return b.Cluster != cluster })
	Sort(own)
	slices.Reverse(own)
	return own
}

// Sort sorts backups, oldest first.
func Sort(all []Backup) {
	slices.SortFunc(all, func(a, b Backup) int {
		return cmp.Or(a.Time.Compare(b.Time), cmp.Compare(a.Revision, b.Revision), cmp.Compare(a.Cluster, b.Cluster))
	})
}
