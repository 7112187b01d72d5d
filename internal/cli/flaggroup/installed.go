package flaggroup

import (
	"cmp"
	"context"
	"io"
	"path"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/client/etcdclient"
	"github.com/keelson-io/keelson/internal/past/restore"
	"github.com/keelson-io/keelson/internal/past/source"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
)

// This file is for a command that knows a server from its installed settings, and not from --local.

// BackupPlace returns a server's --backup-to, or "".
func BackupPlace(o *config.Options) string {
	if o.BackupS3Bucket != "" {
		return backup.Scheme + path.Join(o.BackupS3Bucket, o.BackupS3Prefix) + "/"
	}
	return cmp.Or(o.BackupDir, o.BackupTo)
}

// UseSettings fills in the flags that were not given, under rule 2 of settings.go. getenv has the server's variables. It reports whether
// the source is the server's own backup. Call it before Options.
func (s *Source) UseSettings(o *config.Options, getenv func(string) string) (own bool, _ error) {
	s.borrowed.tried = true
	place := BackupPlace(o)
	flag, name, err := s.choose(s.snapshot)
	switch {
	case err != nil:
		return false, err
	case flag == "" && place == "":
		return false, refuse("from", "the server's settings have no backup-to")
	case flag == "":
		s.flags.Program.Note("Using its backups in " + place + ".")
		s.backupTo, name = place, place
	case flag == "backup-s3-bucket":
		name = s.placeName()
	}
	if !s.flags.Given("backup-identity-file") {
		s.Server.BackupIdentityFile = cmp.Or(s.Server.BackupIdentityFile, o.BackupIdentityFile)
	}
	if source.InBucket(name) {
		own = path.Clean(name) == path.Clean(place)
		own = s.useBucket(name, o, getenv) && own
	} else {
		own = place != "" && restore.Absolute(name) == restore.Absolute(place)
	}
	if own && s.Store == "" {
		s.Store = o.BackupStore
	}
	return own, nil
}

// useBucket takes the settings that reach the server's bucket, and reports whether the URL names that bucket.
func (s *Place) useBucket(url string, o *config.Options, getenv func(string) string) bool {
	bucketOf := func(url string) string {
		bucket, _, _ := strings.Cut(strings.TrimPrefix(url, backup.Scheme), "/")
		return bucket
	}
	to := &s.Server
	its, caFile := server.BackupS3(*o, getenv).Service()
	callers := s.callersEndpoint()
	if bucketOf(url) != bucketOf(BackupPlace(o)) || callers != "" && callers != its {
		return false
	}
	to.BackupS3Endpoint = its
	to.BackupS3Region = cmp.Or(to.BackupS3Region, o.BackupS3Region, getenv("AWS_REGION"), getenv("AWS_DEFAULT_REGION"))
	to.BackupS3Addressing = cmp.Or(to.BackupS3Addressing, o.BackupS3Addressing)
	to.BackupS3CAFile = cmp.Or(to.BackupS3CAFile, caFile)
	if !s.hasOwnCredentials() {
		to.BackupS3CredentialsFile = o.BackupS3CredentialsFile
		s.borrowed.getenv = getenv
	}
	return true
}

// callersEndpoint returns the S3 service that the caller has chosen, or "". The default profile is no choice: it may be for other work.
func (s *Place) callersEndpoint() string {
	getenv := s.flags.Program.Getenv
	if getenv("AWS_PROFILE") == "" {
		return cmp.Or(s.Server.BackupS3Endpoint, getenv("AWS_ENDPOINT_URL_S3"), getenv("AWS_ENDPOINT_URL"))
	}
	endpoint, _ := server.BackupS3(s.Server, getenv).Service()
	return endpoint
}

// ConnectTo connects to one server on this machine, as --local does. It prints nothing, and ignores the caller's variables.
func ConnectTo(ctx context.Context, p *command.Program, s *local.Server) (*etcdclient.Conn, *pb.StatusResponse, error) {
	f := command.NewFlags(&command.Program{Proc: p.Proc, Machine: p.Machine, Stdout: io.Discard, Stderr: io.Discard})
	var c Client
	c.Define(f)
	*f.Value("local").(*localFlag) = localFlag{on: true, server: s}
	return c.Connect(ctx)
}
