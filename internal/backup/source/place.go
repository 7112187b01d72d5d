package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/destination"
)

// CheckName refuses a URL that has credentials. Call it before the name is printed.
func CheckName(name string) error {
	_, err := Options{Name: name}.at()
	return err
}

// at returns where o.Name leads.
func (o Options) at() (destination.Destination, error) {
	d, err := destination.ParseSource(o.Name)
	if err != nil {
		return d, MismatchError(err.Error())
	}
	return d.With(o.Access), nil
}

// stat is os.Stat for the name of a source. Its error leaves out a URL of an unknown scheme, which may have a password.
func stat(name string) (fs.FileInfo, error) {
	info, err := os.Stat(name)
	if url := destination.OnlyScheme(name); err != nil && url != "" {
		return nil, MismatchError(url + " is not a source: give a snapshot file, a backup directory, or s3://BUCKET/PREFIX")
	}
	return info, err
}

// OpenPlace returns the place o.Name. It creates no directory. Reads from a bucket outlast an outage.
func OpenPlace(o Options) (backup.Target, error) {
	d, err := o.at()
	if err != nil {
		return nil, err
	}
	return d.OpenPatiently(o.warn)
}

// OpenPlaceOf returns the place that the source o.Name is, or in which a server has put it as a snapshot. It returns nil for another file.
func OpenPlaceOf(o Options) (backup.Target, error) {
	folder, file := path.Split(o.Name)
	if _, isSnapshot := backup.Parse(file); isSnapshot {
		o.Name = cmp.Or(folder, ".")
	}
	if !IsBackup(o.Name) {
		return nil, nil
	}
	return OpenPlace(o)
}

// Snapshots lists the snapshots of a place, the oldest first. A missing directory has none.
func Snapshots(ctx context.Context, place backup.Target) ([]backup.Backup, error) {
	all, err := place.List(ctx)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list the snapshots: %w", err)
	}
	backup.Sort(all)
	return all, nil
}
