package destination

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
)

// SchemeS3 is the scheme of S3.
const SchemeS3 = "s3"

// Scheme is a kind of bucket. Its destinations are written as NAME://BUCKET/PREFIX.
type Scheme struct {
	// Open returns the client.
	Open Opener
	// Pin returns the settings of S3 with the defaults that the variables and files of AWS name. Only s3:// has it.
	Pin func(Access) S3Settings
	// Variables are those of a server that a command with --local may take over. None may name a file or a program.
	Variables []string
}

// Opener returns the client for a folder in a bucket. It sends no request, because the server must start while the bucket is down.
type Opener func(Destination) (Target, error)

var schemes = map[string]Scheme{}

// Register adds a scheme, whose name is in lower case. Call it from an init function.
func Register(name string, s Scheme) {
	if _, taken := schemes[name]; taken {
		panic("destination: the scheme " + strconv.Quote(name) + " is registered twice")
	}
	schemes[name] = s
}

var errNoS3 = errors.New(`this binary has no client for S3: give a directory, or build it with import _ "github.com/keelson-io/keelson/embed/s3"`)

// CheckClient returns an error if d is in a bucket whose client this program lacks.
func (d Destination) CheckClient() error {
	if d.InBucket() && schemes[d.scheme].Open == nil {
		return errNoS3 // no other scheme is known without its client
	}
	return nil
}

// Open returns the storage of d. It creates no directory, and sends no request.
func (d Destination) Open() (Target, error) {
	if d.Dir() != "" {
		return NewReadDir(d.path), nil
	}
	return d.OpenTarget()
}

// OpenTarget returns what a server writes its backups to. It does not access the place, which may hang or be unmounted. A directory is
// created at its first use, and leaves room for the live data in storeDirs.
func (d Destination) OpenTarget(storeDirs ...string) (Target, error) {
	switch err := d.CheckClient(); {
	case err != nil:
		return nil, err
	case d.InBucket():
		return schemes[d.scheme].Open(d)
	case d.IsSet():
		return NewWriteDir(d.path).Beside(storeDirs...), nil
	}
	return nil, errors.New("no destination is given")
}

// Create is OpenTarget for a command. It creates a directory now, and checks that it is writable.
func (d Destination) Create() (Target, error) {
	if d.Dir() != "" {
		return OpenDir(d.path)
	}
	return d.OpenTarget()
}

// Fetch makes the file that d names available on this machine. An object is downloaded into tempDir, and cleanup removes it.
func (d Destination) Fetch(ctx context.Context, tempDir string) (path string, cleanup func(), _ error) {
	bucket, key := d.Object()
	switch {
	case !d.InBucket():
		return d.path, func() {}, nil
	case key == "":
		return "", nil, fmt.Errorf("backup: %s does not have the form %s://BUCKET/KEY; keelson backup list shows the names", d, d.scheme)
	}
	target, err := bucket.OpenTarget()
	if err != nil {
		return "", nil, err
	}
	return Download(ctx, target, key, tempDir)
}

// ExportCredentials returns the keys that the client of d would use, as a file for --backup-s3-credentials-file. It returns nil if
// there are none, or if the machine's role applies.
func (d Destination) ExportCredentials(ctx context.Context) ([]byte, error) {
	d.access.S3.CAFile = "" // that file may be a pipe
	target, err := d.OpenTarget()
	if errors.Is(err, ErrNoCredentials) {
		return nil, nil
	}
	client, ok := target.(interface {
		ExportCredentials(context.Context) ([]byte, error)
	})
	if err != nil || !ok {
		return nil, err
	}
	return client.ExportCredentials(ctx)
}

// Patiently returns a context whose reads outlast an outage of a bucket. They tell warn what they wait for.
func Patiently(ctx context.Context, warn func(error)) context.Context {
	return WithWarnings(WithPatience(ctx), warn)
}

// OpenPatiently is like Open, and each read from a bucket is made Patiently. The reads of keelson at have the contexts of its clients.
func (d Destination) OpenPatiently(warn func(error)) (Target, error) {
	storage, err := d.Open()
	if err != nil || !d.InBucket() {
		return storage, err
	}
	return &patient{storage, warn}, nil
}

// patient is a bucket whose reads outlast an outage.
type patient struct {
	Target
	warn func(error)
}

func (p *patient) List(ctx context.Context) ([]Snapshot, error) {
	return p.Target.List(Patiently(ctx, p.warn))
}

func (p *patient) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	return p.Target.Open(Patiently(ctx, p.warn), name)
}

func (p *patient) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	return p.Target.ReadObject(Patiently(ctx, p.warn), name, offset, length)
}

func (p *patient) ScanObjects(ctx context.Context, prefix string, begin func() Visitor) error {
	return p.Target.ScanObjects(Patiently(ctx, p.warn), prefix, begin)
}
