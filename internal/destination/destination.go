// Package destination names, reads and writes the place where backups or a witness are kept: a directory, or a folder in a bucket.
// A [Destination] is parsed, printed, inherited and opened here and nowhere else. An open one is a [Target], which [Directory] and
// [S3Client] implement.
//
// The package knows the names and marks of stored snapshots. It sees all other objects, such as those of a continuous backup, as named
// bytes. It must not know what is inside a snapshot, when one is due, or which ones are kept: package backup decides that.
//
// The options name a destination by --backup-to or --witness, and the flags of S3. server/config/backup.go converts them.
// All other code takes the value.
//
// A kind of bucket is a [Scheme], which registers itself. Package destination/s3 is the example, and CONTRIBUTING.md has the steps.
//
// # Invariants
//
//  1. A Destination has no secret in its name. A parser refuses a URL with a login, and its errors never quote a URL.
//  2. A URL is not escaped, cleaned or folded to lower case. Only the slashes around the prefix mean nothing. So a printed
//     destination names the folder that its client opens.
//  3. The settings of S3, and with them its credentials file, stay with s3://. A directory or another scheme never gets them.
//  4. Only the package that registers a scheme opens its client. So a program that does not import that package links no client.
//  5. A snapshot gets its final name only when it is complete and durable. Even after kill -9, no incomplete file has such a name.
//
// # Files
//
// A [Snapshot] is named keelson-CLUSTERID-UTCTIME-REVISION.db, or .db.age if it is encrypted. Its lineage is in a small file beside it,
// whose name contains ".at-". That file is never encrypted, and a restore does not need it. A [Mark] is an empty file beside it.
//
// # Concurrency
//
// A Destination never changes. Register is called only while the program is initialized. All Targets are safe for concurrent use.
package destination

import (
	"errors"
	"fmt"
	"iter"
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

// Bucket returns the name of the bucket, and the prefix as it was given. Both are empty for a directory.
func (d Destination) Bucket() (name, prefix string) {
	if !d.InBucket() {
		return "", ""
	}
	return d.bucket, d.path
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

// The code below prints a destination as the flags of a command. Paths are absolute, because the reader has another working directory.

// All yields the name and the value of each setting that is set. The name is that of the flag, and the key in a configuration file.
func (s S3Settings) All() iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		for _, f := range [][2]string{
			{"endpoint", s.Endpoint}, {"region", s.Region}, {"addressing", s.Addressing},
			{"credentials-file", s.CredentialsFile}, {"trusted-ca-file", s.CAFile}, {"sse", s.SSE}, {"sse-kms-key-id", s.SSEKMSKeyID},
		} {
			if f[1] != "" && !yield("backup-s3-"+f[0], f[1]) {
				return
			}
		}
	}
}

// Flags returns the settings as flags to print. They have no secret, so they may not work until a person has completed them.
func (s S3Settings) Flags() (flags []string) {
	if s.HasLogin() {
		s.Endpoint = "URL"
	} else if end := strings.IndexAny(s.Endpoint, "?#"); end >= 0 { // the client ignores the rest, which may have a token
		s.Endpoint = s.Endpoint[:end]
	}
	for name, value := range s.Absolute().All() {
		flags = append(flags, "--"+name+"="+value)
	}
	return flags
}

// ReadFlags returns the flags with which a command reads the backups in d, of either kind.
func (d Destination) ReadFlags() []string {
	return append([]string{"--from=" + d.Absolute().String()}, d.access.S3.ForReading().Flags()...)
}

// FileFlags returns the flags with which a command reads one file in d.
func (d Destination) FileFlags(name string) []string {
	return append([]string{"--from=" + d.Absolute().File(name)}, d.access.S3.ForReading().Flags()...)
}

// WriteFlags returns the flags of a command that also writes to d, such as keelson backup accept.
func (d Destination) WriteFlags() []string {
	return append([]string{"--from=" + d.Absolute().String()}, d.access.S3.Flags()...)
}
