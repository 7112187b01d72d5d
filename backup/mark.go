package backup

import (
	"context"
	"slices"
)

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
func (l listing) backups() (all []Backup) {
	points := l.points()
	l.each(func(name string, size int64) {
		b, ok := Parse(name)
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
func PutMark(ctx context.Context, t Target, b Backup, mark Mark) error {
	return t.PutObject(ctx, b.Name()+string(mark), nil)
}

// remove removes a backup, and then its marks and its lineage. In the other order, a backup that a lock protects would stay without them,
// and would be judged wrongly.
func remove(ctx context.Context, t Target, b Backup) error {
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

// withMark returns the backups that have this mark, with the highest revision first.
func withMark(all []Backup, mark Mark) []Backup {
	found := slices.DeleteFunc(slices.Clone(all), func(b Backup) bool { return b.Mark != mark })
	slices.SortFunc(found, func(a, b Backup) int { return byRevision(b, a) })
	return found
}
