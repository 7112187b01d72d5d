package flaggroup

import (
	"fmt"
	"os"
	"slices"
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
	// EmptyIsNone takes an empty --from as if it were left out, as releases of keelson repair have.
	EmptyIsNone bool
	// TakesHost lets --local name the destination of a host, which has many stores.
	TakesHost bool
	// Offline is set if the command has the flags of a client, but does not connect while it reads this place.
	Offline bool
	// Store is the value of --backup-store. It may come from a variable, or from --local when the place is opened.
	Store string

	flags          *command.Flags
	from, backupTo string
	reads          bool           // the command has --from
	keys           []age.Identity // see Identities
	writes         bool           // the command writes to the place
	borrowed       borrowed
}

var (
	// BucketFlags are the flags that say how to reach a bucket.
	BucketFlags = []string{"backup-s3-endpoint", "backup-s3-region", "backup-s3-addressing", "backup-s3-credentials-file", "backup-s3-trusted-ca-file"}
	// namingFlags each name a source or a place.
	namingFlags = []string{"from", "snapshot", "backup-to", "backup-dir", "backup-s3-bucket"}
)

// DefineBucket defines the flags that say how to reach a bucket. They are the server's.
func (s *DestinationFlags) DefineBucket(f *command.Flags) {
	s.flags = f
	o := &s.Server
	o.Machine = f.Program.Machine
	f.Under("Flags for a bucket", func() {
		f.Server("--backup-s3-endpoint URL", "the S3 service; Amazon's if not given", &o.BackupS3Endpoint)
		f.Server("--backup-s3-region REGION", "the bucket's region", &o.BackupS3Region)
		f.Server("--backup-s3-addressing KIND", "the S3 addressing style: virtual (bucket in the host name) or path", &o.BackupS3Addressing)
		f.Server("--backup-s3-credentials-file FILE", "an AWS credentials file; AWS's usual credential sources if not given", &o.BackupS3CredentialsFile)
		f.Server("--backup-s3-trusted-ca-file FILE", "additional CAs for the S3 service's certificate", &o.BackupS3CAFile)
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
	f.Own(syntax, text, &s.from)
	s.DefineIdentity(f)
	f.Under(command.OtherSpellings, func() { f.Server("--backup-to BACKUP", "the server's flag; the same as --from", &s.backupTo) })
	s.defineSeparate(f)
}

// DefineToWrite defines the flags of a command that makes a backup.
func (s *DestinationFlags) DefineToWrite(f *command.Flags) {
	f.Server("--backup-to BACKUP", "a directory, or s3://BUCKET/PREFIX", &s.backupTo)
	r := &recipientsFlag{list: &s.Server.BackupRecipients}
	f.Server("--backup-recipient KEY", "encrypt the backup to this age public key. Repeat the flag for more keys", r)
	r.inherited = true
	f.Server("--backup-unencrypted", "make an unencrypted backup even if the last backup is encrypted", &s.Server.BackupUnencrypted)
	s.DefineSSE(f)
	s.defineSeparate(f)
}

// DefineSSE defines the flags that a bucket may demand for each upload.
func (s *DestinationFlags) DefineSSE(f *command.Flags) {
	s.writes = true
	f.Server("--backup-s3-sse KIND", "ask the bucket to encrypt the upload: AES256 or aws:kms", &s.Server.BackupS3SSE)
	f.Server("--backup-s3-sse-kms-key-id ID", "the key for aws:kms", &s.Server.BackupS3SSEKMSKeyID)
}

// defineSeparate defines the flags that name a directory and a bucket separately.
func (s *DestinationFlags) defineSeparate(f *command.Flags) {
	DefineLocal(f)
	s.DefineBucket(f)
	f.Under(command.OtherSpellings, func() {
		f.Server("--backup-dir DIR", "like --backup-to DIR, except that commands that read DIR use only its continuous backup, and ignore its snapshots", &s.Server.BackupDir)
		f.Server("--backup-s3-bucket NAME", "like --backup-dir, for the bucket s3://NAME", &s.Server.BackupS3Bucket)
		f.Server("--backup-s3-prefix PREFIX", "the folder in that bucket", &s.Server.BackupS3Prefix)
	})
}

// choose returns the one of namingFlags that counts, and its value. The command line wins over the variables.
func (s *DestinationFlags) choose(snapshot string) (flag, value string, _ error) {
	var rival string
	for i, text := range []string{s.from, snapshot, s.backupTo, s.Server.BackupDir, s.Server.BackupS3Bucket} {
		switch name := namingFlags[i]; {
		case text == "":
		case flag == "" || s.flags.Overrides(name, flag):
			flag, value, rival = name, text, ""
		case !s.flags.Overrides(flag, name):
			rival = name
		}
	}
	switch {
	case s.from == "" && s.flags.Given("from") && !s.EmptyIsNone: // an unset shell variable must not select the server's backup
		return "", "", command.UsageError("--from must not be empty")
	case rival != "":
		return "", "", command.UsageError("--%s and --%s cannot be used together: give only one", flag, rival)
	case flag != "" && flag != "backup-dir" && flag != "backup-s3-bucket" && s.prefixCounts(flag):
		return "", "", command.UsageError("--backup-s3-prefix is for --backup-s3-bucket: put the prefix into the URL of --%s", flag)
	}
	return flag, value, nil
}

// prefixCounts reports whether --backup-s3-prefix is set, and another flag does not override it.
func (s *DestinationFlags) prefixCounts(other string) bool {
	return s.Server.BackupS3Prefix != "" && !s.flags.Overrides(other, "backup-s3-prefix")
}

// require returns a usage error unless the flags and variables name exactly one place. It leaves only that place in the options.
func (s *DestinationFlags) require() error {
	flag, value, err := s.choose("")
	if err != nil {
		return err
	}
	o := &s.Server
	overridden := flag != "backup-s3-bucket" && (o.BackupS3Bucket != "" || s.flags.InEnviron("backup-to"))
	switch {
	case s.borrowed.bucket.IsSet():
		o.SetBackupDestination(s.borrowed.bucket)
	case flag == "backup-dir":
		o.BackupS3Bucket = ""
	case flag == "backup-s3-bucket":
		o.BackupDir = ""
	default:
		o.SetBackupDestination(destination.Destination{})
		if err := o.SetBackupPlace(value); err != nil {
			return command.AsUsage(err)
		}
	}
	if overridden && !o.BackupDestination().IsS3() && s.flags.FirstGiven("backup-s3-sse", "backup-s3-sse-kms-key-id") == "" {
		o.BackupS3SSE, o.BackupS3SSEKMSKeyID = "", ""
	}
	if err := o.ValidateBackupTarget(); err != nil {
		return command.AsUsage(err)
	}
	s.warnWithoutBucket(s.placeName())
	return nil
}

// warnWithoutBucket warns of the flags of S3 if name leads elsewhere. Releases have accepted them.
func (s *DestinationFlags) warnWithoutBucket(name string) {
	d, err := destination.ParseSource(name)
	for _, flag := range slices.Concat([]string{"backup-s3-prefix"}, BucketFlags) {
		if err == nil && !d.IsS3() && s.flags.Given(flag) {
			s.flags.Program.Warn("--"+flag, "has no effect without a bucket")
		}
	}
}

func (s *DestinationFlags) placeName() string { return s.Server.BackupDestination().String() }

// Open returns the place that the flags name. It creates no directory.
func (s *DestinationFlags) Open() (destination.Storage, error) {
	if err := s.borrowPlace(""); err != nil {
		return nil, err
	}
	if flag, _, err := s.choose(""); flag == "" && err == nil && s.reads {
		return nil, command.UsageError("name the backup with --from: a directory, or s3://BUCKET/PREFIX. " + orLocal)
	}
	if info, err := os.Stat(s.from); err == nil && !info.IsDir() {
		return nil, command.UsageError("%s is a file: give its directory. keelson snapshot status checks one snapshot", s.from)
	}
	if err := s.require(); err != nil {
		return nil, err
	}
	o := s.Access(s.placeName())
	return s.Server.BackupDestination().With(o.Access).OpenPatiently(o.Warn) // a URL cannot hold every name
}

const orLocal = "On the machine of a running server, --local finds its backup"

// Target returns the place for a new backup. Call Open first.
func (s *DestinationFlags) Target() (backup.Target, error) {
	target, err := s.Server.BackupDestination().With(s.opening()).Create()
	if dir, ok := target.(*backup.Dir); ok && err == nil && s.borrowed.writesDir {
		dir.GiveFilesTo(s.borrowed.server.UID())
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
