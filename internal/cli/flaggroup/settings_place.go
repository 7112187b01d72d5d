package flaggroup

import (
	"cmp"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/past/restore"
	"github.com/keelson-io/keelson/internal/past/source"
	"github.com/keelson-io/keelson/internal/service/nameplate"
	"github.com/keelson-io/keelson/server/config"
)

// This file fills in the flags of a Place from the server of --local. settings.go has the rules.

// borrowed is what a Place has taken from that server, beside the values of flags.
type borrowed struct {
	// tried is set at the first attempt. server is nil if that has failed.
	tried  bool
	server *local.Server
	// credentialsFile and caFile are the paths to open. The flags keep the real names, which remedies quote.
	credentialsFile, caFile string
	// writesDir is set if the command writes to the server's own directory.
	writesDir bool
	// getenv replaces the caller's variables for the bucket. It may be nil.
	getenv func(string) string
}

// bucketVariables are the server's variables that a command may take over. None names a file or a program.
var bucketVariables = []string{
	"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_PROFILE", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_STS", "AWS_EC2_METADATA_DISABLED",
	"AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
}

// placeOf returns a server's --backup-to, or "".
func placeOf(s *nameplate.Settings) string {
	if b := s.Backup; b.Bucket != "" {
		return backup.Scheme + path.Join(b.Bucket, b.Prefix) + "/"
	}
	return s.Backup.Dir
}

// sourceFlagsOf returns the flags with which a command reads a server's backups without --local.
func sourceFlagsOf(b nameplate.Backup) []string {
	flags := restore.SourceFlags(&config.Options{
		BackupDir: b.Dir, BackupS3Bucket: b.Bucket, BackupS3Prefix: b.Prefix, BackupS3Endpoint: b.Endpoint, BackupS3Region: b.Region,
		BackupS3Addressing: b.Addressing, BackupS3CredentialsFile: b.CredentialsFile, BackupS3CAFile: b.CAFile,
	})
	if b.IdentityFile != "" {
		flags = append(flags, "--backup-identity-file="+b.IdentityFile)
	}
	return flags
}

func (s *Place) namingFlag() string {
	if s.reads {
		return "from"
	}
	return "backup-to"
}

// borrowPlace takes the server's destination, if no flag or variable names one.
func (s *Place) borrowPlace(snapshot string) error {
	if flag, _, err := s.choose(snapshot); err != nil || flag != "" || !Local(s.flags) {
		return err
	}
	flag := s.namingFlag()
	server, err := findSettings(s.flags, flag, placeOf)
	if err != nil {
		return err
	}
	s.borrowed = borrowed{tried: true, server: server}
	name := placeOf(server.Settings)
	switch {
	case name == "":
		return refuse(flag, "%v has no --backup-to", server)
	case server.Host && !s.TakesHost:
		return refuse(flag, "a host has a folder for each store, which keelson backup list --local shows")
	case source.InBucket(name):
		if err := s.borrowBucket(); err != nil {
			return err
		}
		if !s.hasOwnCredentials() && !server.LikeCaller() {
			s.useServersVariables() // the server chose the bucket, so the files in the caller's home must not count
		}
	case s.writes:
		name, err = server.WritableDir(name)
		s.borrowed.writesDir = true
	default:
		name, err = server.Dir(name)
	}
	if err != nil {
		return refuse(flag, "the server's --backup-to cannot be used: %v", err)
	}
	s.flags.Program.Note("Using its backups in " + name + ".")
	s.backupTo = name
	s.borrowStore()
	return nil
}

// borrowFor takes the server's settings for a place or a file that the caller has named. The command may need none of them, so a
// failure is only a warning.
func (s *Place) borrowFor(name string) {
	if s.borrowed.tried || !Local(s.flags) {
		return
	}
	s.borrowed.tried = true
	server, err := findSettings(s.flags, "backup-identity-file and the flags for a bucket where needed", nil)
	if err != nil {
		if s.flags.Value("endpoints") == nil || s.Offline { // otherwise --local is for the connection, which reports its own error
			s.flags.Program.Warn("--local", err.Error())
		}
		return
	}
	s.borrowed.server = server
	if source.InBucket(name) {
		if !s.inServersBucket(name) {
			return
		}
		if err := s.borrowBucket(); err != nil {
			s.flags.Program.Warn("--local", err.Error())
		}
	}
	if isPlaceOf(server, name) {
		s.borrowStore()
	}
}

func isPlaceOf(server *local.Server, name string) bool {
	place := placeOf(server.Settings)
	if source.InBucket(name) {
		return path.Clean(name) == path.Clean(place)
	}
	// The server's own share may hang, so only its name is compared.
	return place != "" && restore.Absolute(name) == place
}

// endpointOf returns a running server's S3 service. An older server does not show the one that its variables name.
func endpointOf(server *local.Server) string {
	endpoint, _ := backup.S3Options{Endpoint: server.Settings.Backup.Endpoint, Getenv: func(name string) string {
		if !strings.Contains(name, "ENDPOINT_URL") {
			return "" // the server must not choose a file that the caller reads
		}
		return server.Getenv(name)
	}}.Service()
	return endpoint
}

// inServersBucket reports whether a URL names the server's bucket, and the caller has chosen no other S3 service.
func (s *Place) inServersBucket(url string) bool {
	server := s.borrowed.server
	bucket, _, _ := strings.Cut(strings.TrimPrefix(url, backup.Scheme), "/")
	endpoint := s.callersEndpoint()
	return bucket == server.Settings.Backup.Bucket && (endpoint == "" || endpoint == endpointOf(server))
}

func (s *Place) hasOwnCredentials() bool {
	getenv := s.flags.Program.Getenv
	hasFile := s.Server.BackupS3CredentialsFile != "" && s.borrowed.credentialsFile == ""
	return hasFile || getenv("AWS_ACCESS_KEY_ID") != "" && getenv("AWS_SECRET_ACCESS_KEY") != ""
}

// borrowBucket takes the settings that reach the server's bucket.
func (s *Place) borrowBucket() (err error) {
	server := s.borrowed.server
	o, b := &s.Server, server.Settings.Backup
	o.BackupS3Endpoint = cmp.Or(o.BackupS3Endpoint, endpointOf(server))
	o.BackupS3Region = cmp.Or(o.BackupS3Region, b.Region, server.Getenv("AWS_REGION"), server.Getenv("AWS_DEFAULT_REGION"))
	o.BackupS3Addressing = cmp.Or(o.BackupS3Addressing, b.Addressing)
	if s.writes && o.BackupS3SSE == "" {
		o.BackupS3SSE = b.SSE
		o.BackupS3SSEKMSKeyID = b.SSEKMSKeyID
	}
	if o.BackupS3CAFile == "" {
		if s.borrowed.caFile, err = server.File(b.CAFile); err != nil {
			return refuse("backup-s3-trusted-ca-file", "%v", err)
		}
		o.BackupS3CAFile = b.CAFile
	}
	if s.hasOwnCredentials() || b.CredentialsFile == "" && server.Getenv("AWS_ACCESS_KEY_ID") == "" {
		return nil
	}
	if s.borrowed.credentialsFile, err = server.BucketCredentials(); err != nil {
		return refuse("backup-s3-credentials-file", "%v", err)
	}
	o.BackupS3CredentialsFile = b.CredentialsFile
	s.useServersVariables()
	return nil
}

func (s *Place) useServersVariables() {
	values := map[string]string{} // read now, because the command may outlive the server
	for _, name := range bucketVariables {
		values[name] = s.borrowed.server.Getenv(name)
	}
	s.borrowed.getenv = func(name string) string { return values[name] }
}

// borrowStore takes the settings that hold only for the server's own destination.
func (s *Place) borrowStore() {
	o, b := &s.Server, s.borrowed.server.Settings.Backup
	if s.Store == "" && s.flags.FirstGiven("backup-store", "other-store") == "" {
		s.Store = b.Store
		if s.Store != "" && s.flags.Value("backup-store") != nil { // the destination may also have a former store
			s.flags.Program.Note("Using its --backup-store=" + s.Store + ".")
		}
	}
	if len(o.BackupRecipients) == 0 && !o.BackupUnencrypted {
		o.BackupRecipients = b.Recipients
		o.BackupUnencrypted = b.Unencrypted
	}
}

// borrowIdentities takes the server's secret keys. The backup may not be encrypted, so a failure is only a note.
func (s *Place) borrowIdentities() {
	server := s.borrowed.server
	if server == nil || server.Settings.Backup.IdentityFile == "" || s.flags.Given("backup-identity-file") {
		return
	}
	var err error
	if s.keys, err = server.Identities(); err != nil {
		s.flags.Program.Note(fmt.Sprintf("Continuing without the server's secret key: %v.", err))
	}
}

// opening returns the options and the variables with which the place is opened.
func (s *Place) opening() (config.Options, func(string) string) {
	o := s.Server
	o.BackupS3CredentialsFile = cmp.Or(s.borrowed.credentialsFile, o.BackupS3CredentialsFile)
	o.BackupS3CAFile = cmp.Or(s.borrowed.caFile, o.BackupS3CAFile)
	if s.borrowed.getenv != nil {
		return o, s.borrowed.getenv
	}
	return o, s.flags.Program.Getenv
}

// respellBareFrom turns a --from without a value into --from-backup, if the arguments have --local.
func (s *Source) respellBareFrom(args []string) []string {
	flags := args
	if end := slices.Index(args, "--"); end >= 0 {
		flags = args[:end]
	}
	i := slices.Index(flags, "--from")
	if i < 0 || !slices.Contains(flags, "--local") || i+1 < len(flags) && !strings.HasPrefix(flags[i+1], "-") {
		return args
	}
	s.bareFrom = true
	return slices.Replace(slices.Clone(args), i, i+1, "--from-backup")
}
