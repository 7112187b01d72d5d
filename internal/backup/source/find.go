package source

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// Kind is a kind of source.
type Kind int

const (
	// Snapshot is a file in etcd's format. It may be encrypted or packed with gzip.
	Snapshot Kind = iota + 1
	// Continuous is the continuous backup in a directory or a bucket.
	Continuous
)

// MismatchError means that an option or a moment does not fit the source.
type MismatchError string

func (e MismatchError) Error() string { return string(e) }

const errNoTimes = MismatchError("a snapshot has no times: give a revision")

// Check returns a MismatchError if o.Kind rules out another option, or one of the moments. It reads nothing.
func (o Options) Check(moments ...Moment) error {
	switch {
	case o.Kind == Continuous && o.Hash.SkipHash:
		return MismatchError("--skip-hash-check is for a snapshot")
	case o.Kind != Snapshot:
		return nil
	case o.Store != "":
		return MismatchError("--backup-store is for a continuous backup, and the source is a snapshot")
	case o.Timeline != "":
		return MismatchError("--timeline is for a continuous backup, and the source is a snapshot")
	case slices.ContainsFunc(moments, func(m Moment) bool { return !m.Time.IsZero() }):
		return errNoTimes
	}
	return nil
}

// Find opens the source that o.Name stands for. A file or an object is a snapshot. A directory or a prefix stands for its continuous
// backup, or for its newest snapshot if it has only snapshots.
func Find(ctx context.Context, o Options) (*Source, error) {
	switch d, err := o.at(); {
	case err != nil:
		return nil, err
	case o.Kind == Snapshot:
		return findSnapshot(ctx, o)
	case o.Kind == Continuous:
		return findInPlace(ctx, o)
	case d.InBucket():
		return findInBucket(ctx, d, o)
	}
	switch info, err := stat(o.Name); {
	case err != nil:
		return nil, err
	case !info.IsDir():
		return findSnapshot(ctx, o)
	}
	if _, err := os.Stat(datadir.MemberDir(o.Name)); err == nil && !IsBackup(o.Name) {
		return nil, fmt.Errorf("%s is a data directory, and no backup: keelson migrate copies it", o.Name)
	}
	return findInPlace(ctx, o)
}

// IsBackup reports whether a name is the URL of a bucket, or a directory that has backups.
func IsBackup(name string) bool {
	if destination.IsURL(name) {
		return true
	}
	entries, _ := os.ReadDir(name) // what cannot be read has no backups
	return slices.ContainsFunc(entries, func(e os.DirEntry) bool {
		_, isSnapshot := backup.Parse(e.Name())
		return isSnapshot || e.Name() == "continuous"
	})
}

// findInBucket tells an object from a prefix. The credentials may be good for only one of the two.
func findInBucket(ctx context.Context, d destination.Destination, o Options) (*Source, error) {
	whole, key := d.Object()
	if key == "" {
		return findInPlace(ctx, o)
	}
	if _, isSnapshot := backup.Parse(path.Base(key)); isSnapshot {
		return findSnapshot(ctx, o)
	}
	bucket, err := whole.Open()
	if err != nil {
		return nil, err
	}
	first, unread := bucket.ReadObject(ctx, key, 0, 1)
	if len(first) > 0 { // an empty object marks a folder
		return findSnapshot(ctx, o)
	}
	s, err := findInPlace(ctx, o)
	if unread == nil || errors.Is(unread, fs.ErrNotExist) || !errors.Is(err, archive.ErrNoBackup) || o.Store+o.Timeline != "" {
		return s, err
	}
	// The first read may have met an outage, which the listing has outlasted.
	if s, unread = findSnapshot(ctx, o); unread != nil {
		return nil, errors.Join(unread, err)
	}
	return s, nil
}

func findInPlace(ctx context.Context, o Options) (*Source, error) {
	place, err := OpenPlace(o)
	if err != nil {
		return nil, err
	}
	listed, err := archive.List(ctx, place)
	if err != nil {
		return nil, err
	}
	s, err := FromListing(listed, o)
	if err == nil && o.Neighbours {
		found, err := HistoriesIn(ctx, listed)
		s.addNeighbours(s.Name, found, err)
	}
	if len(listed.Stores) > 0 || o.Kind == Continuous || o.Store+o.Timeline != "" {
		return s, err
	}
	snapshots, unlisted := Snapshots(ctx, place)
	switch {
	case len(snapshots) == 0:
		return nil, errors.Join(unlisted, err)
	case len(listed.Strays) > 0:
		return nil, fmt.Errorf("%w: %q may be the rest of a continuous backup", ErrWhichSnapshot, listed.Strays[0])
	}
	return newestSnapshot(ctx, place, snapshots, o)
}
