package destination

import (
	"iter"
	"strings"
)

// This file prints a destination as the flags of a command. Paths are absolute, because the reader has another working directory.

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
