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
	if b.Point = l.Point(); l == nil {
		return lineage.Point{}, nil
	}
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

// removeStrays removes the lineages and marks whose backup is gone, or never arrived. A later one than made's may belong to an upload.
func removeStrays(ctx context.Context, t Target, made Backup) {
	names, _ := namesIn(ctx, t) // the next backup tries again
	all := names.backups()
	for name := range names {
		marked, isMark := strings.CutSuffix(name, string(Buried))
		if b, ok := Parse(marked); isMark && ok && b.Cluster == made.Cluster && !slices.ContainsFunc(all, func(kept Backup) bool { return kept.Name() == marked }) {
			_ = t.Remove(ctx, name)
		}
	}
	for stem, p := range names.points() {
		b, ok := Parse(stem + ".db")
		if b.Point = p; ok && b.Cluster == made.Cluster && b.Time.Before(made.Time.Add(-maxClockSkew)) &&
			!slices.ContainsFunc(all, func(kept Backup) bool { return kept.Point == p && kept.stem() == stem }) {
			_ = t.Remove(ctx, b.pointName())
		}
	}
}
