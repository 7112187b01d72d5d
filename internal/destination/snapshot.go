package destination

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/lineage"
)

// Snapshot describes one backup in a target: a stored snapshot of a whole store.
type Snapshot struct {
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
func (b Snapshot) Name() string {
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

// ParseSnapshotName is the inverse of Snapshot.Name. It returns false for any other name.
func ParseSnapshotName(name string) (Snapshot, bool) {
	m := nameForm().FindStringSubmatch(name)
	if m == nil {
		return Snapshot{}, false
	}
	cluster, err1 := strconv.ParseUint(m[1], 16, 64)
	at, err2 := time.Parse(layout, m[2])
	revision, err3 := strconv.ParseInt(m[3], 10, 64)
	b := Snapshot{Cluster: cluster, Time: at, Revision: revision, Encrypted: m[4] != ""}
	return b, err1 == nil && err2 == nil && err3 == nil && b.Name() == name
}

// SortSnapshots sorts backups, oldest first.
func SortSnapshots(all []Snapshot) {
	slices.SortFunc(all, func(a, b Snapshot) int {
		return cmp.Or(a.Time.Compare(b.Time), cmp.Compare(a.Revision, b.Revision), cmp.Compare(a.Cluster, b.Cluster))
	})
}

// Mark says how a backup relates to its store's present history. It is stored as an empty file beside the backup, whose name is the
// backup's name and the Mark. The number in it is the version of this format. Earlier releases ignore such files.
type Mark string

const (
	// Buried means that the store was seen to lack the backup's writes. The mark tells that to readers that have no store to compare.
	Buried Mark = ".buried-v1"
	// Accepted means that an operator has given up the backup's writes. It overrules Buried.
	Accepted Mark = ".accepted-v1"
)

// marks has the weaker mark first.
var marks = []Mark{Buried, Accepted}

// backups returns the backups of a listing, with their marks.
func (l listing) backups() (all []Snapshot) {
	points := l.points()
	l.each(func(name string, size int64) {
		b, ok := ParseSnapshotName(name)
		if !ok {
			return
		}
		b.Size, b.Point = size, points[b.stem()]
		for _, mark := range marks {
			if _, ok := l[name+string(mark)]; ok {
				b.Mark = mark
			}
		}
		all = append(all, b)
	})
	return all
}

// PutMark marks a backup.
func PutMark(ctx context.Context, t Target, b Snapshot, mark Mark) error {
	return t.PutObject(ctx, b.Name()+string(mark), nil)
}

// RemoveSnapshot removes a backup, and then its marks and its lineage. In the other order, a backup that a lock protects would stay
// without them, and would be judged wrongly.
func RemoveSnapshot(ctx context.Context, t Target, b Snapshot) error {
	if err := t.Remove(ctx, b.Name()); err != nil {
		return err
	}
	if b.Point.Known {
		_ = t.Remove(ctx, b.pointName())
	}
	if b.Mark == "" {
		return nil
	}
	for _, mark := range marks {
		_ = t.Remove(ctx, b.Name()+string(mark))
	}
	return nil
}

// A backup's lineage lies beside it, and is never encrypted. The file's name is the backup's up to ".db", then pointInfix and the text
// of the point. So a listing has all points, and the file sorts before its backup. Earlier releases ignore it.
const pointInfix = ".at-"

// stem returns the part of the name that a backup shares with its lineage.
func (b Snapshot) stem() string {
	b.Encrypted = false
	return strings.TrimSuffix(b.Name(), ".db")
}

func (b Snapshot) pointName() string { return b.stem() + pointInfix + b.Point.String() }

// points returns the points of a listing, by the stem.
func (l listing) points() map[string]lineage.Point {
	found := map[string]lineage.Point{}
	for name := range l {
		stem, text, _ := strings.Cut(name, pointInfix)
		if p := lineage.ParsePoint(text); p.Known {
			found[stem] = p
		}
	}
	return found
}

// PutLineage stores the lineage of a backup that is about to be stored. It returns the backup's point, which is unknown if there is no
// lineage.
func PutLineage(ctx context.Context, t Target, b Snapshot, l *lineage.Lineage) (lineage.Point, error) {
	if l == nil {
		return lineage.Point{}, nil
	}
	b.Point = l.Point()
	return b.Point, t.PutObject(ctx, b.pointName(), l.Encode())
}

// ReadLineage returns the lineage of a listed backup. It is nil if the backup has none, or if the file is damaged.
func ReadLineage(ctx context.Context, t Target, b Snapshot) (*lineage.Lineage, error) {
	if !b.Point.Known {
		return nil, nil
	}
	stored, err := t.Open(ctx, b.pointName())
	if err != nil {
		return nil, err
	}
	defer stored.Close()
	data, err := io.ReadAll(io.LimitReader(stored, lineage.MaxBytes))
	if l := lineage.Decode(data); l.Point() == b.Point {
		return l, nil
	}
	return nil, err
}

// RemoveStrays removes the cluster's marks and lineages that have no backup. A crash during a removal or an upload leaves such files.
// A lineage is removed only if it is dated before abandonedBefore.
func RemoveStrays(ctx context.Context, t Target, cluster uint64, abandonedBefore time.Time) {
	names, _ := namesIn(ctx, t) // after an error the next backup tries again
	all := names.backups()
	for name := range names {
		backupName, isMark := strings.CutSuffix(name, string(Buried))
		b, ok := ParseSnapshotName(backupName)
		if !isMark || !ok || b.Cluster != cluster {
			continue
		}
		if _, hasBackup := names[backupName]; !hasBackup {
			_ = t.Remove(ctx, name)
		}
	}
	for stem, p := range names.points() {
		b, ok := ParseSnapshotName(stem + ".db")
		if !ok || b.Cluster != cluster {
			continue
		}
		b.Point = p
		// A lineage is stored before its backup. So a recent one may belong to another server's upload that is still running.
		abandoned := b.Time.Before(abandonedBefore)
		hasBackup := slices.ContainsFunc(all, func(kept Snapshot) bool { return kept.Point == p && kept.stem() == stem })
		if abandoned && !hasBackup {
			_ = t.Remove(ctx, b.pointName())
		}
	}
}

// ListIn implements Target.List for a bucket. It finds the marks and the lineages that lie beside the backups.
func ListIn(ctx context.Context, t Target) ([]Snapshot, error) {
	found, err := namesIn(ctx, t)
	return found.backups(), err
}

// namesIn lists the backups of a target, and the files beside them.
func namesIn(ctx context.Context, t Target) (listing, error) {
	if own, ok := t.(interface {
		listNames(context.Context) (listing, error)
	}); ok {
		return own.listNames(ctx)
	}
	found := listing{}
	if err := t.ScanObjects(ctx, namePrefix, found.collect); err != nil {
		return nil, err
	}
	return found, nil
}

// ListObjects calls fn for each object whose name begins with prefix, in the order of the names. After an error it has not called fn.
func ListObjects(ctx context.Context, t Target, prefix string, fn func(name string, size int64)) error {
	found := listing{}
	err := t.ScanObjects(ctx, prefix, found.collect)
	if err == nil {
		found.each(fn)
	}
	return err
}
