package simbucket

import (
	"bytes"
	"context"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
)

// Bucket is one bucket, and the http.Handler that serves it. URLs have the bucket's name in the path.
type Bucket struct {
	name string

	mu        sync.Mutex
	objects   map[string]object
	removed   map[string]int64   // the sizes of the objects that were removed
	uploads   map[string]*upload // by ID
	begun     int                // counts the uploads in parts
	onRequest func(Kind, string) Fault
}

type object struct {
	data     []byte // never changes
	etag     string
	modified time.Time
}

func newObject(data []byte) object {
	return object{data: data, etag: fmt.Sprintf(`"%08x"`, crc32.ChecksumIEEE(data)), modified: time.Now().UTC()}
}

// New returns an empty bucket without faults.
func New(name string) *Bucket {
	return &Bucket{name: name, objects: map[string]object{}, removed: map[string]int64{}, uploads: map[string]*upload{}}
}

// Names returns the names of all objects, in order.
func (b *Bucket) Names() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Sorted(maps.Keys(b.objects))
}

// Folder is a direct view of a part of the bucket, without faults or HTTP. It implements destination.Target.
type Folder struct {
	destination.Target // for the methods that the checks do not call

	bucket *Bucket
	prefix string
}

// Objects returns the folder of s3://BUCKET/prefix.
func (b *Bucket) Objects(prefix string) *Folder {
	if prefix = strings.Trim(prefix, "/"); prefix != "" {
		prefix += "/"
	}
	return &Folder{bucket: b, prefix: prefix}
}

func (f *Folder) String() string { return "s3://" + f.bucket.name + "/" + f.prefix }

// PutObject stores a copy of data.
func (f *Folder) PutObject(_ context.Context, name string, data []byte) error {
	f.bucket.mu.Lock()
	defer f.bucket.mu.Unlock()
	f.bucket.objects[f.prefix+name] = newObject(bytes.Clone(data))
	return nil
}

// List shows no snapshots. The checks read the continuous backup through a Folder, and a newer snapshot must not stop them.
func (f *Folder) List(context.Context) ([]destination.Snapshot, error) { return nil, nil }

// ReadObject returns a copy of a part of an object.
func (f *Folder) ReadObject(_ context.Context, name string, offset, length int64) ([]byte, error) {
	f.bucket.mu.Lock()
	defer f.bucket.mu.Unlock()
	o, ok := f.bucket.objects[f.prefix+name]
	if !ok {
		return nil, fmt.Errorf("read %s%s: %w", f, name, fs.ErrNotExist)
	}
	rest := o.data[min(offset, int64(len(o.data))):]
	return bytes.Clone(rest[:min(length, int64(len(rest)))]), nil
}

// ScanObjects visits each object whose name begins with prefix, in order. It shows the objects of one instant.
func (f *Folder) ScanObjects(_ context.Context, prefix string, begin func() destination.Visitor) error {
	visit := begin()
	f.bucket.mu.Lock()
	found := f.bucket.entries(f.prefix+prefix, "")
	f.bucket.mu.Unlock()
	for _, e := range found {
		visit(e.Key[len(f.prefix):], e.Size)
	}
	return nil
}

// RemoveObject removes an object if it exists.
func (f *Folder) RemoveObject(_ context.Context, name string) error {
	f.bucket.mu.Lock()
	defer f.bucket.mu.Unlock()
	f.bucket.remove(f.prefix + name)
	return nil
}

// Removed returns the sizes of all objects that the folder has had and that are gone, by name.
func (f *Folder) Removed() map[string]int64 {
	f.bucket.mu.Lock()
	defer f.bucket.mu.Unlock()
	sizes := map[string]int64{}
	for key, size := range f.bucket.removed {
		_, back := f.bucket.objects[key]
		if name, ok := strings.CutPrefix(key, f.prefix); ok && !back {
			sizes[name] = size
		}
	}
	return sizes
}

// remove is called with the lock held.
func (b *Bucket) remove(name string) {
	if o, ok := b.objects[name]; ok {
		b.removed[name] = int64(len(o.data))
		delete(b.objects, name)
	}
}
