package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"strings"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/past/archive"
)

// Place is a directory or a folder in a bucket. It holds snapshots and continuous backups.
type Place interface {
	backup.Target
	archive.Objects
}

// InBucket reports whether a name is an s3:// URL.
func InBucket(name string) bool { return strings.HasPrefix(name, backup.Scheme) }

// CheckName refuses an s3:// URL that has credentials. Call it before the name is printed. A secret key may contain slashes.
func CheckName(name string) error {
	o := Options{Name: name}.bucket()
	if InBucket(name) && strings.ContainsAny(o.Bucket, ":@") && strings.Contains(name, "@") {
		return MismatchError("s3://BUCKET/PREFIX takes no credentials: give them as --backup-s3-credentials-file")
	}
	return nil
}

// bucket returns the options for the URL in o.Name.
func (o Options) bucket() backup.S3Options {
	o.S3.Bucket, o.S3.Prefix, _ = strings.Cut(strings.TrimPrefix(o.Name, backup.Scheme), "/")
	return o.S3
}

// OpenPlace returns the place o.Name. It creates no directory. Reads from a bucket outlast an outage.
func OpenPlace(o Options) (Place, error) {
	if !InBucket(o.Name) {
		return backup.NewReadDir(o.Name), nil
	}
	bucket, err := backup.OpenS3(o.bucket())
	if err != nil {
		return nil, err
	}
	return &patientBucket{bucket, o.warn}, nil
}

// OpenPlaceOf returns the place that the source o.Name is, or in which a server has put it as a snapshot. It returns nil for another file.
func OpenPlaceOf(o Options) (Place, error) {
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

// Patiently returns a context whose reads outlast an outage of the bucket. They tell warn what they wait for.
func Patiently(ctx context.Context, warn func(error)) context.Context {
	return backup.WithWarnings(backup.WithPatience(ctx), warn)
}

// patientBucket adds patience to each read. The reads of keelson at have the contexts of its clients.
type patientBucket struct {
	*backup.S3
	warn func(error)
}

func (b *patientBucket) List(ctx context.Context) ([]backup.Backup, error) {
	return b.S3.List(Patiently(ctx, b.warn))
}

func (b *patientBucket) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	return b.S3.Open(Patiently(ctx, b.warn), name)
}

func (b *patientBucket) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	return b.S3.ReadObject(Patiently(ctx, b.warn), name, offset, length)
}

func (b *patientBucket) ScanObjects(ctx context.Context, prefix string, begin func() func(string, int64) string) error {
	return b.S3.ScanObjects(Patiently(ctx, b.warn), prefix, begin)
}
