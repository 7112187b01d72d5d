package destination

import (
	"cmp"
	"os"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/machine"
)

// Access says how to reach a bucket. A server has one for its backups and its witness together.
type Access struct {
	// S3 counts only for s3://.
	S3 S3Settings
	// Getenv looks up the variables that a client may take its settings and credentials from. The default is os.Getenv.
	Getenv func(name string) string
	// Machine replaces the system's network and wall clock. Only tests set it.
	Machine machine.Machine
}

// S3Settings has the values of the flags that begin with --backup-s3. The tags are the keys of the configuration file.
type S3Settings struct {
	// Endpoint is the URL of the S3 server, and Region is the region.
	Endpoint string `json:"backup-s3-endpoint"`
	Region   string `json:"backup-s3-region"`
	// Addressing says where a URL has the bucket's name: "virtual", "path", or "auto" if it is empty.
	Addressing string `json:"backup-s3-addressing"`
	// CredentialsFile names an AWS credentials file. If no file is named, variables such as AWS_ACCESS_KEY_ID are used.
	CredentialsFile string `json:"backup-s3-credentials-file"`
	// CAFile holds additional CAs that verify the S3 server.
	CAFile string `json:"backup-s3-trusted-ca-file"`
	// SSE asks the bucket to encrypt each upload: "AES256" or "aws:kms". SSEKMSKeyID names the key for "aws:kms".
	SSE         string `json:"backup-s3-sse"`
	SSEKMSKeyID string `json:"backup-s3-sse-kms-key-id"`
}

// With returns d with the means to reach it. Only s3:// keeps the settings of S3, so that no other client gets those credentials.
func (d Destination) With(a Access) Destination {
	if !d.IsS3() {
		a.S3 = S3Settings{}
	}
	d.access = a
	return d
}

// WithGetenv returns d with the variables of another process.
func (d Destination) WithGetenv(getenv func(string) string) Destination {
	d.access.Getenv = getenv
	return d
}

// Access returns the means to reach d.
func (d Destination) Access() Access { return d.access }

// Variable returns the value of a variable, or "".
func (a Access) Variable(name string) string {
	if a.Getenv == nil {
		return os.Getenv(name)
	}
	return a.Getenv(name)
}

// FirstS3 returns the first destination that is in S3. A server's settings of S3 count only if it has one.
func FirstS3(all ...Destination) (Destination, bool) {
	if i := slices.IndexFunc(all, Destination.IsS3); i >= 0 {
		return all[i], true
	}
	return Destination{}, false
}

// S3Options returns the options of an S3 client for d, without the credentials.
func (d Destination) S3Options() S3Options {
	s := d.access.S3
	return S3Options{
		Bucket: d.bucket, Prefix: d.path, Endpoint: s.Endpoint, Region: s.Region, Addressing: s.Addressing, CAFile: s.CAFile,
		SSE: s.SSE, SSEKMSKeyID: s.SSEKMSKeyID, Machine: d.access.Machine,
	}
}

// Pinned returns d with the endpoint, the CA file and the region that the variables and files of AWS name. Another user or machine
// would not find them there.
func (d Destination) Pinned() Destination {
	if pin := schemes[d.scheme].Pin; pin != nil {
		d.access.S3 = pin(d.access)
	}
	return d
}

// PinnedByVariables is like Pinned, but reads no file. It is for the settings of a server that must not choose what the caller reads.
func (d Destination) PinnedByVariables() Destination {
	a := d.access
	d.access.S3.CredentialsFile = ""
	d = d.WithGetenv(func(name string) string {
		if !strings.Contains(name, "ENDPOINT_URL") && !strings.HasSuffix(name, "_REGION") {
			return ""
		}
		return a.Variable(name)
	}).Pinned()
	d.access.S3.CredentialsFile, d.access.Getenv = a.S3.CredentialsFile, a.Getenv
	return d
}

// ForReading returns s without the settings that only an upload needs.
func (s S3Settings) ForReading() S3Settings {
	s.SSE, s.SSEKMSKeyID = "", ""
	return s
}

// WithoutFiles returns s without the settings that name a file of this machine.
func (s S3Settings) WithoutFiles() S3Settings {
	s.CredentialsFile, s.CAFile = "", ""
	return s
}

// Absolute returns s with files that also hold in another working directory, if it can.
func (s S3Settings) Absolute() S3Settings {
	s.CredentialsFile, s.CAFile = absolute(s.CredentialsFile), absolute(s.CAFile)
	return s
}

// HasLogin reports whether the endpoint may have a password.
func (s S3Settings) HasLogin() bool { return strings.Contains(s.Endpoint, "@") }

// The code below lets a command take over the settings of a server. The server's Destination must be pinned.

// SameBucket reports whether d lies in the bucket of a server: the names are equal, and d has chosen no other service.
func (d Destination) SameBucket(server Destination) bool {
	if !d.InBucket() || d.scheme != server.scheme || d.bucket != server.bucket {
		return false
	}
	chosen := d.chosenEndpoint()
	return chosen == "" || chosen == server.access.S3.Endpoint
}

// chosenEndpoint returns the S3 service that the caller has chosen, or "". The default profile is no choice: it may be for other work.
func (d Destination) chosenEndpoint() string {
	switch a := d.access; {
	case !d.IsS3():
		return ""
	case a.Variable("AWS_PROFILE") == "":
		return cmp.Or(a.S3.Endpoint, a.Variable("AWS_ENDPOINT_URL_S3"), a.Variable("AWS_ENDPOINT_URL"))
	}
	return d.Pinned().access.S3.Endpoint
}

// HasCredentials reports whether d has a file of credentials for S3, or keys in its variables. Those in a home directory do not count.
func (d Destination) HasCredentials() bool {
	a := d.access
	return d.IsS3() && (a.S3.CredentialsFile != "" || a.Variable("AWS_ACCESS_KEY_ID") != "" && a.Variable("AWS_SECRET_ACCESS_KEY") != "")
}

// Inherit returns d with a server's settings in the place of those that it lacks.
//
// The credentials file and the variables are inherited together, because the variables choose the file's profile. They are not
// inherited if d has credentials, or if the server's Getenv is nil.
func (d Destination) Inherit(server Access) Destination {
	a, its := d.access, server.S3
	a.S3.Endpoint = cmp.Or(a.S3.Endpoint, its.Endpoint)
	a.S3.Region = cmp.Or(a.S3.Region, its.Region)
	a.S3.Addressing = cmp.Or(a.S3.Addressing, its.Addressing)
	a.S3.CAFile = cmp.Or(a.S3.CAFile, its.CAFile)
	if a.S3.SSE == "" { // the server's key belongs to its kind of encryption
		a.S3.SSE, a.S3.SSEKMSKeyID = its.SSE, cmp.Or(a.S3.SSEKMSKeyID, its.SSEKMSKeyID)
	}
	if !d.HasCredentials() && server.Getenv != nil {
		a.S3.CredentialsFile, a.Getenv = its.CredentialsFile, server.Getenv
	}
	return d.With(a)
}

// SafeVariables returns a Getenv with only the Scheme.Variables of d. It reads them now, because a command may outlive the server.
func (d Destination) SafeVariables() func(string) string {
	values := map[string]string{}
	for _, name := range schemes[d.scheme].Variables {
		values[name] = d.access.Variable(name)
	}
	return func(name string) string { return values[name] }
}
