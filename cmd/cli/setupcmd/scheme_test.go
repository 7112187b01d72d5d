package setupcmd_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"io/fs"
	"math"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/internal/destination"
)

// This file is all that the scheme mem:// needs. No other code knows it.

func init() {
	destination.Register("mem", destination.Scheme{
		Open: func(d destination.Destination) (destination.Target, error) { return memFolder(d.String()), nil },
	})
}

// memObjects has the objects of all buckets, by their URLs.
var memObjects sync.Map

// memFolder is the URL of a folder.
type memFolder string

func (f memFolder) String() string { return string(f) }

func (f memFolder) PutObject(_ context.Context, name string, data []byte) error {
	memObjects.Store(string(f)+name, bytes.Clone(data))
	return nil
}

func (f memFolder) ReadObject(_ context.Context, name string, offset, length int64) ([]byte, error) {
	object, ok := memObjects.Load(string(f) + name)
	if !ok {
		return nil, fmt.Errorf("%s%s: %w", f, name, fs.ErrNotExist)
	}
	return io.ReadAll(io.NewSectionReader(bytes.NewReader(object.([]byte)), offset, length))
}

func (f memFolder) ScanObjects(_ context.Context, prefix string, begin func() destination.Visitor) error {
	visit := begin()
	for url, object := range memObjects.Range {
		if rest, ok := strings.CutPrefix(url.(string), string(f)+prefix); ok {
			visit(prefix+rest, int64(len(object.([]byte))))
		}
	}
	return nil
}

func (f memFolder) RemoveObject(_ context.Context, name string) error {
	memObjects.Delete(string(f) + name)
	return nil
}

func (f memFolder) Put(ctx context.Context, b destination.Snapshot, r io.Reader) error {
	data := make([]byte, b.Size)
	if _, err := io.ReadFull(r, data); err != nil {
		return err
	}
	return f.PutObject(ctx, b.Name(), data)
}

func (f memFolder) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	data, err := f.ReadObject(ctx, name, 0, math.MaxInt64)
	return io.NopCloser(bytes.NewReader(data)), err
}

func (f memFolder) List(ctx context.Context) ([]destination.Snapshot, error) {
	return destination.ListIn(ctx, f)
}

func (f memFolder) Remove(ctx context.Context, name string) error { return f.RemoveObject(ctx, name) }

func (memFolder) Sweep(context.Context, uint64) error { return nil }

// The next two methods are only for a witness.

func (f memFolder) CreateObject(_ context.Context, name string, data []byte) error {
	if _, taken := memObjects.LoadOrStore(string(f)+name, bytes.Clone(data)); taken {
		return fs.ErrExist
	}
	return nil
}

func (f memFolder) ReadSmallObject(ctx context.Context, name string, limit int64) ([]byte, error) {
	return f.ReadObject(ctx, name, 0, limit)
}
