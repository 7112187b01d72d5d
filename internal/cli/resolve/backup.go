package resolve

import (
	"fmt"
	"os"
	"strings"
	"sync"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/server/config"
)

// DestinationFlags holds the flags that name a place for backups, and say how to read it.
type DestinationFlags struct {
	// Server has the options that a server would have for this place.
	Server config.Options
	// TakesHost lets --local name the destination of a host, which has many stores.
	TakesHost bool
	// Offline is set if the command has the flags of a client, but does not connect while it reads this place.
	Offline bool
	// Store is the value of --backup-store. It may come from a variable, or from --local when the place is opened.
	Store string

	flags    *command.Flags
	place    string         // the value of --from or --backup-to, or else the destination of the server on this machine
	reads    bool           // the flag is --from
	keys     []age.Identity // see Identities
	writes   bool           // the command writes to the place
	borrowed borrowed
}

// BucketFlags are the flags that say how to reach a bucket.
var BucketFlags = []string{"backup-s3-endpoint", "backup-s3-region", "backup-s3-addressing", "backup-s3-credentials-file", "backup-s3-trusted-ca-file"}

// DefineBucket defines the flags that say how to reach a bucket. They are the server's.
func (s *DestinationFlags) DefineBucket(f *command.Flags) {
	s.flags = f
	o := &s.Server
	o.Machine = f.Program.Machine
	f.Under("Flags for a bucket", func() {
		f.Server("--backup-s3-endpoint URL", "the S3 service; Amazon's if not given", &o.BackupS3.Endpoint)
		f.Server("--backup-s3-region REGION", "the bucket's region", &o.BackupS3.Region)
		f.Server("--backup-s3-addressing KIND", "the S3 addressing style: virtual (bucket in the host name) or path", &o.BackupS3.Addressing)
		f.Server("--backup-s3-credentials-file FILE", "an AWS credentials file; AWS's usual credential sources if not given", &o.BackupS3.CredentialsFile)
		f.Server("--backup-s3-trusted-ca-file FILE", "additional CAs for the S3 service's certificate", &o.BackupS3.CAFile)
	})
}

// DefineIdentity defines the flag for the secret key.
func (s *DestinationFlags) DefineIdentity(f *command.Flags) {
	f.Server("--backup-identity-file FILE", "the file with the age key that decrypts the backup", &s.Server.BackupIdentityFile)
}

// DefineToRead defines the flags of a command that reads a whole place.
func (s *DestinationFlags) DefineToRead(f *command.Flags) {
	s.defineFrom(f, "--from BACKUP", "the backups: a directory, or s3://BUCKET/PREFIX")
}

func (s *DestinationFlags) defineFrom(f *command.Flags, syntax, text string) {
	s.reads = true
	f.ServerAs("backup-to", syntax, text, &s.place)
	s.DefineIdentity(f)
	DefineLocal(f)
	s.DefineBucket(f)
}

// DefineToWrite defines the flags of a command that makes a backup.
func (s *DestinationFlags) DefineToWrite(f *command.Flags) {
	f.Server("--backup-to BACKUP", "a directory, or s3://BUCKET/PREFIX", &s.place)
	r := &recipientsFlag{list: &s.Server.BackupRecipients}
	f.Server("--backup-recipient KEY", "encrypt the backup to this age public key. Repeat the flag for more keys", r)
	r.inherited = true
	f.Server("--backup-unencrypted", "make an unencrypted backup even if the last backup is encrypted", &s.Server.BackupUnencrypted)
	s.DefineSSE(f)
	DefineLocal(f)
	s.DefineBucket(f)
}

// DefineSSE defines the flags that a bucket may demand for each upload.
func (s *DestinationFlags) DefineSSE(f *command.Flags) {
	s.writes = true
	f.Server("--backup-s3-sse KIND", "ask the bucket to encrypt the upload: AES256 or aws:kms", &s.Server.BackupS3.SSE)
	f.Server("--backup-s3-sse-kms-key-id ID", "the key for aws:kms", &s.Server.BackupS3.SSEKMSKeyID)
}

// checkUnnamed is called before the server's backup is taken for a missing place. It returns an error if the user has tried to name one.
func (s *DestinationFlags) checkUnnamed() error {
	switch {
	case s.place != "", s.flags.Given("from-backup"):
		return nil
	case s.flags.Given("from"): // probably an unset shell variable
		return command.UsageError("--from must not be empty")
	}
	// Releases up to 0.6 read these. Scripts around etcd have them too, so they are refused only here.
	for _, name := range []string{"ETCD_BACKUP_DIR", "ETCD_BACKUP_S3_BUCKET"} {
		if s.flags.Program.Getenv(name) != "" {
			return command.UsageError("%s is not read: give --%s, or set KEELSON_BACKUP_TO. If it is meant for another program, unset it", name, s.namingFlag())
		}
	}
	return nil
}

// complete puts the place into s.Server, and checks the options that go with it.
func (s *DestinationFlags) complete() error {
	o := &s.Server
	o.BackupTo = s.place
	overridden := s.flags.Given(s.namingFlag()) && s.flags.InEnviron(s.namingFlag())
	if overridden && !o.BackupDestination().IsS3() && s.flags.FirstGiven("backup-s3-sse", "backup-s3-sse-kms-key-id") == "" {
		o.BackupS3.SSE, o.BackupS3.SSEKMSKeyID = "", "" // their variables are meant for the bucket of the overridden variable
	}
	return o.ValidateBackupTarget()
}

// warnWithoutBucket warns of the flags of S3 if the place is elsewhere.
func (s *DestinationFlags) warnWithoutBucket() {
	d, err := destination.ParseSource(s.place)
	for _, flag := range BucketFlags {
		if err == nil && !d.IsS3() && s.flags.Given(flag) {
			s.flags.Program.Warn("--"+flag, "has no effect without a bucket")
		}
	}
}

// Open returns the place that the flags name. It creates no directory.
func (s *DestinationFlags) Open() (backup.Target, error) {
	if err := s.borrowPlace(); err != nil {
		return nil, err
	}
	if s.place == "" && s.reads {
		return nil, command.UsageError("name the backup with --from: a directory, or s3://BUCKET/PREFIX. " + orLocal)
	}
	if info, err := os.Stat(s.place); s.reads && err == nil && !info.IsDir() {
		return nil, command.UsageError("%s is a file: give its directory. keelson snapshot status checks one snapshot", s.place)
	}
	if err := s.complete(); err != nil {
		return nil, command.AsUsage(err)
	}
	s.warnWithoutBucket()
	o := s.Access(s.place)
	return s.Server.BackupDestination().With(o.Access).OpenPatiently(o.Warn)
}

const orLocal = "On the machine of a running server, --local finds its backup"

// Target returns the place for a new backup. Call Open first.
func (s *DestinationFlags) Target() (backup.Target, error) {
	target, err := s.Server.BackupDestination().With(s.opening()).Create()
	if dir, ok := target.(*backup.Dir); ok && err == nil && s.borrowed.writesDir {
		dir.GiveFilesTo(s.borrowed.server.process.uid)
	}
	return target, err
}

// Access returns the options that read a path or a URL.
func (s *DestinationFlags) Access(name string) source.Options {
	s.borrowFor(name)
	p := s.flags.Program
	var printing sync.Mutex
	var reasons reminder.Reminder
	return source.Options{
		Name: name, Access: s.opening(), Identities: s.Identities, Machine: p.Machine,
		Warn: func(err error) {
			printing.Lock()
			defer printing.Unlock()
			if reasons.Due(err.Error()) {
				fmt.Fprintln(p.Stderr, "keelson: warning:", printable.Escape(p.Message(err)))
			}
		},
	}
}

// Identities returns the secret keys, or nil if neither a flag nor --local names any. It reads the file only once, because it may be a pipe.
func (s *DestinationFlags) Identities() (_ []age.Identity, err error) {
	if s.keys == nil {
		s.keys, err = agekeys.Identities(s.Server.BackupIdentityFile)
	}
	if s.keys == nil && err == nil {
		s.borrowIdentities()
	}
	return s.keys, err
}

// IdentitiesText returns the secret keys as lines, for a host.
func (s *DestinationFlags) IdentitiesText() (text string, _ error) {
	if s.Server.BackupIdentityFile == "" { // the host has its own keys already
		return "", nil
	}
	keys, err := s.Identities()
	for _, key := range keys {
		text += fmt.Sprintln(key)
	}
	return text, err
}

// recipientsFlag is the flag.Value of --backup-recipient. The keys on the command line add up, and replace those of the variable.
type recipientsFlag struct {
	list      *[]string
	inherited bool // the list is that of the variable
}

func (r *recipientsFlag) String() string {
	if r.list == nil {
		return ""
	}
	return strings.Join(*r.list, ",")
}

// Set accepts anything, because package flag would print a refused value, which may be a secret key.
func (r *recipientsFlag) Set(value string) error {
	if r.inherited {
		*r.list, r.inherited = nil, false
	}
	*r.list = append(*r.list, value)
	return nil
}
