package destination

import (
	"errors"
	"fmt"
	"path"
	"path/filepath"
	"regexp"
	"strings"
)

// Destination is a directory or a folder in a bucket, with the means to reach it. The zero value is no destination.
// A result of ParseSource may also name one file or object.
type Destination struct {
	// scheme and bucket are empty for a directory.
	scheme, bucket string
	// path is the directory or the prefix, as it was given.
	path   string
	access Access
}

// Dir returns a directory, whatever its name looks like.
func Dir(path string) Destination { return Destination{path: path} }

// S3 returns a folder in a bucket of S3.
func S3(bucket, prefix string) Destination {
	return Destination{scheme: SchemeS3, bucket: bucket, path: prefix}
}

var (
	errForm  = errors.New("the backup's destination must be a directory, or s3://BUCKET/PREFIX. Give the address of an S3 service as --backup-s3-endpoint")
	errLogin = errors.New("s3://BUCKET/PREFIX takes no credentials: give them as --backup-s3-credentials-file")

	// looksLikeURL matches a name with a scheme, and an s3 URL that has lost a slash.
	looksLikeURL = regexp.MustCompile(`^\s*([A-Za-z][A-Za-z0-9+.-]*://|[sS]3:)`)
	// hasPort matches the address of a service. Ceph's tenant:bucket is a bucket's name.
	hasPort = regexp.MustCompile(`:\d+$`)
	// hasQuery matches options in a URL, as other programs take them. A question mark alone may be part of a prefix.
	hasQuery = regexp.MustCompile(`\?.*=`)
)

// Parse reads a destination that will be written to, such as the value of --backup-to. It refuses what is probably a mistake.
// An empty text is no destination.
func Parse(text string) (Destination, error) {
	d, err := ParseSource(text)
	switch {
	case err != nil, !d.InBucket() && looksLikeURL.MatchString(text):
		return Destination{}, errForm
	case d.InBucket() && (d.bucket == "" || hasPort.MatchString(d.bucket) || hasQuery.MatchString(text)):
		return Destination{}, errForm
	}
	return d, nil
}

// ParseSource reads the name of something that exists: a destination, or a file in one. It refuses only a URL with a login, because
// older releases could write to names that Parse refuses. A text without a known scheme is a path.
func ParseSource(text string) (Destination, error) {
	if !IsURL(text) {
		return Dir(text), nil
	}
	scheme, rest, _ := strings.Cut(text, "://")
	bucket, prefix, _ := strings.Cut(rest, "/")
	if strings.ContainsAny(bucket, ":@") && strings.Contains(rest, "@") { // a secret key may have slashes
		if scheme == SchemeS3 {
			return Destination{}, errLogin
		}
		return Destination{}, fmt.Errorf("%s://BUCKET/PREFIX takes no credentials", scheme)
	}
	return Destination{scheme: scheme, bucket: bucket, path: prefix}, nil
}

// IsURL reports whether a text begins with a known scheme. The scheme s3 is known even to a program without its client.
func IsURL(text string) bool {
	scheme, _, found := strings.Cut(text, "://")
	_, registered := schemes[scheme]
	return found && (registered || scheme == SchemeS3)
}

// OnlyScheme returns "SCHEME://…" for a URL of any scheme, and "" for another text. It stands for a URL that may have a password.
func OnlyScheme(text string) string {
	if scheme, _, found := strings.Cut(text, "://"); found {
		return scheme + "://…"
	}
	return ""
}

// IsSet reports whether d names a place.
func (d Destination) IsSet() bool { return d.InBucket() || d.path != "" }

// InBucket reports whether d has a scheme, and so is not in this machine's file system.
func (d Destination) InBucket() bool { return d.scheme != "" }

// IsS3 reports whether the settings of S3 apply to d.
func (d Destination) IsS3() bool { return d.scheme == SchemeS3 }

// Dir returns the path of a directory as it was given, or "" for a bucket.
func (d Destination) Dir() string {
	if d.InBucket() {
		return ""
	}
	return d.path
}

// Prefix returns what the names of all objects in the folder begin with. It is empty, or ends in a slash.
func (d Destination) Prefix() string {
	if prefix := strings.Trim(d.path, "/"); d.InBucket() && prefix != "" {
		return prefix + "/"
	}
	return ""
}

// String returns the path as it was given, or the folder's URL, which ends in a slash.
func (d Destination) String() string {
	if !d.InBucket() {
		return d.path
	}
	return d.scheme + "://" + d.bucket + "/" + d.Prefix()
}

// Setting is like String, in the form of a configuration file: a URL has no slash at its end.
func (d Destination) Setting() string {
	if !d.InBucket() {
		return d.path
	}
	return strings.TrimSuffix(d.String(), "/")
}

// File returns the path or the URL of a file in d.
func (d Destination) File(name string) string {
	if !d.InBucket() {
		return filepath.Join(d.path, name)
	}
	return d.String() + name
}

// Object reads d as the name of one object. It returns the whole bucket, and the object's key in it. The key is empty if d can only be
// a folder, or is not in a bucket.
func (d Destination) Object() (bucket Destination, key string) {
	if !d.InBucket() || strings.HasSuffix(d.path, "/") {
		return d, ""
	}
	key, d.path = d.path, ""
	return d, key
}

// Sub returns a folder in a host's destination, or for "" the folder that has all of those. Unlike the other methods it cleans the
// prefix, because released hosts keep their backups under the cleaned name.
func (d Destination) Sub(folder string) Destination {
	if d.IsSet() {
		d.path = path.Join(d.path, folder)
	}
	if d.InBucket() && d.path == "." {
		d.path = ""
	}
	return d
}

// Absolute returns d with a directory that also holds in another working directory, if it can.
func (d Destination) Absolute() Destination {
	if !d.InBucket() {
		d.path = absolute(d.path)
	}
	return d
}

func absolute(path string) string {
	if abs, err := filepath.Abs(path); err == nil && path != "" {
		return abs
	}
	return path
}

// SameName reports whether both name one directory, or one folder in buckets of the same name. It follows no link, because a share
// may hang. SameBucket compares the services too.
func (d Destination) SameName(other Destination) bool {
	return d.IsSet() && d.Absolute().String() == other.Absolute().String()
}

// Fields is a destination as the server info file and the name of a host's receipts spell it. One of Dir, Bucket and URL is set.
type Fields struct {
	Dir string
	// Bucket and Prefix are those of S3.
	Bucket, Prefix string
	// URL is for all other schemes. Destination takes whatever Parse accepts there.
	URL string
}

// Fields returns d in that spelling.
func (d Destination) Fields() Fields {
	switch {
	case d.IsS3():
		return Fields{Bucket: d.bucket, Prefix: d.path}
	case d.InBucket():
		return Fields{URL: d.Setting()}
	}
	return Fields{Dir: d.path}
}

// Destination returns what the fields name. That is no destination if the URL is invalid, or has a scheme that this program lacks.
func (f Fields) Destination() Destination {
	switch {
	case f.Dir != "":
		return Dir(f.Dir)
	case f.Bucket != "":
		return S3(f.Bucket, f.Prefix)
	}
	d, _ := Parse(f.URL)
	return d
}
