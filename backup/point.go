package backup

import (
	"context"
	"io"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/lineage"
)

// A backup's lineage lies beside it, and is never encrypted. The file's name is the backup's up to ".db", then pointInfix and the text
// of the point. So a listing has all points, and the file sorts before its backup. Earlier releases ignore it.
const pointInfix = ".at-"

// stem returns the part of the name that a backup shares with its lineage.
func (b Backup) stem() string {
	b.Encrypted = false
	return strings.TrimSuffix(b.Name(), ".db")
}

func (b Backup) pointName() string { return b.stem() + pointInfix + b.Point.String() }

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

// putLineage stores the lineage of a backup that is about to be stored. It returns the backup's point, which is unknown if there is no
// lineage.
func putLineage(ctx context.Context, t Target, b Backup, l *lineage.Lineage) (lineage.Point, error) {
	if l == nil {
		return lineage.Point{}, nil
	}
	b.Point = l.Point()
	return b.Point, t.PutObject(ctx, b.pointName(), l.Encode())
}

// ReadLineage returns the lineage of a listed backup. It is nil if the backup has none, or if the file is damaged.
func ReadLineage(ctx context.Context, t Target, b Backup) (*lineage.Lineage, error) {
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

// removeStrays removes the cluster's marks and lineages that have no backup. A crash during a removal or an upload leaves such files.
func removeStrays(ctx context.Context, t Target, made Backup) {
	names, _ := namesIn(ctx, t) // after an error the next backup tries again
	all := names.backups()
	for name := range names {
		backupName, isMark := strings.CutSuffix(name, string(Buried))
		b, ok := Parse(backupName)
		if !isMark || !ok || b.Cluster != made.Cluster {
			continue
		}
		if _, hasBackup := names[backupName]; !hasBackup {
			_ = t.Remove(ctx, name)
		}
	}
	for stem, p := range names.points() {
		b, ok := Parse(stem + ".db")
		if !ok || b.Cluster != made.Cluster {
			continue
		}
		b.Point = p
		// A lineage is stored before its backup. So a recent one may belong to another server's upload that is still running.
		abandoned := b.Time.Before(made.Time.Add(-maxClockSkew))
		hasBackup := slices.ContainsFunc(all, func(kept Backup) bool { return kept.Point == p && kept.stem() == stem })
		if abandoned && !hasBackup {
			_ = t.Remove(ctx, b.pointName())
		}
	}
}
