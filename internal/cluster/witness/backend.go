package witness

import "context"

// Backend is a directory or a bucket. Names have slashes. The methods are safe for concurrent use. They return when ctx ends, even if
// the place hangs.
type Backend interface {
	// Create stores a whole object durably. It returns fs.ErrExist if the name is taken, perhaps by an earlier attempt of the same call.
	// Of all attempts on all machines, at most one takes effect. After any other error the object may still appear, at any later time.
	// Otherwise no attempt of this call is still on its way.
	Create(ctx context.Context, name string, data []byte) error
	// Read returns an object of at most MaxRecord bytes. It returns fs.ErrNotExist only if the place itself exists, and lacks the object.
	Read(ctx context.Context, name string) ([]byte, error)
	// List returns the records in a cluster's folder, as PACT/NUMBER, and perhaps other names. The folder's name ends in a slash.
	// A missing folder is empty.
	List(ctx context.Context, folder string) ([]string, error)
	// String returns the path or the URL.
	String() string
}

// MaxRecord limits the size of an object.
const MaxRecord = 4096
