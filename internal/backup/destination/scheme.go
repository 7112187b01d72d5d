package destination

import (
	"errors"
	"strconv"

	"github.com/keelson-io/keelson/backup"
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
type Opener func(Destination) (backup.Target, error)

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
