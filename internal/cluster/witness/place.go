package witness

import (
	"bytes"
	"context"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/keelson-io/keelson/internal/destination"
)

// MaxRecord limits the size of an object.
const MaxRecord = 4096

// Place is the directory or the bucket of a witness. It is safe for concurrent use.
//
// Its methods return when ctx ends, even if the target does not: a share may hang in the kernel, and a bucket's client while it
// fetches credentials. A member that waited for those could neither take over nor stop.
type Place struct {
	target  destination.Target
	dir     *destination.Directory // the target, if that is a directory of this machine
	running calls
}

// Open returns the place at a destination. It does not access the place, which may hang or be unmounted.
func Open(d destination.Destination) (*Place, error) {
	if !d.InBucket() {
		return NewDir(d.Absolute().Dir()), nil
	}
	target, err := d.OpenTarget()
	if err != nil {
		return nil, err
	}
	return NewBucket(target), nil
}

// NewDir returns the place in a directory. It does not access it.
func NewDir(path string) *Place {
	dir := destination.NewWriteDir(filepath.Clean(path))
	return &Place{target: dir, dir: dir, running: newCalls()}
}

// NewBucket returns the place that a client reaches. It sends no request.
func NewBucket(client destination.Target) *Place { return &Place{target: client, running: newCalls()} }

// RememberMountIn is destination.Directory.RememberMountIn. It does nothing for a bucket.
func (p *Place) RememberMountIn(note string) {
	if p.dir != nil {
		p.dir.RememberMountIn(note)
	}
}

// String returns the path or the URL.
func (p *Place) String() string {
	if p.dir != nil {
		return filepath.Clean(p.dir.String())
	}
	return p.target.String()
}

// Make creates the directory if it is missing. It does nothing for a bucket.
func (p *Place) Make(ctx context.Context) error {
	if p.dir == nil {
		return nil
	}
	if _, err := run(ctx, p.running, func() (any, error) { return nil, p.dir.MakeShared() }); err != nil {
		return fmt.Errorf("create %s: %w", p, err)
	}
	return nil
}

// Create stores an object, unless its name is taken. It has the contract of destination.Target.CreateObject.
func (p *Place) Create(ctx context.Context, name string, data []byte) error {
	data = bytes.Clone(data)
	_, err := run(ctx, p.running, func() (any, error) { return nil, p.target.CreateObject(ctx, name, data) })
	return err
}

// Read returns an object of at most MaxRecord bytes. It returns fs.ErrNotExist only if the place itself exists, and lacks the object.
func (p *Place) Read(ctx context.Context, name string) ([]byte, error) {
	return run(ctx, p.running, func() ([]byte, error) { return p.target.ReadSmallObject(ctx, name, MaxRecord) })
}

// List returns the records in a cluster's folder, as PACT/NUMBER, and perhaps other names. The folder's name ends in a slash.
// A missing folder is empty.
func (p *Place) List(ctx context.Context, folder string) ([]string, error) {
	return run(ctx, p.running, func() (names []string, _ error) {
		if p.dir != nil {
			return p.dir.ListCreated(folder, func(pact string) bool { return CheckPact(pact) == nil })
		}
		err := destination.ListObjects(ctx, p.target, folder, func(name string, _ int64) { names = append(names, strings.TrimPrefix(name, folder)) })
		return names, err
	})
}
