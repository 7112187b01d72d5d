package resolve

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"

	"filippo.io/age"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdfile"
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
func (s *DestinationFlags) Open() (destination.Target, error) {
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
func (s *DestinationFlags) Target() (destination.Target, error) {
	target, err := s.Server.BackupDestination().With(s.opening()).Create()
	if dir, ok := target.(*destination.Directory); ok && err == nil && s.borrowed.writesDir {
		dir.GiveFilesTo(s.borrowed.server.process.uid)
	}
	return target, err
}

// Access returns the options that read a path or a URL.
func (s *DestinationFlags) Access(name string) source.Options {
	s.borrowFor(name)
	p := s.flags.Program
	var printing sync.Mutex
	var reasons logging.Reminder
	return source.Options{
		Name: name, Access: s.opening(), Identities: s.Identities, Machine: p.Machine,
		Warn: func(err error) {
			printing.Lock()
			defer printing.Unlock()
			if reasons.Due(err.Error()) {
				fmt.Fprintln(p.Stderr, "keelson: warning:", human.Escape(p.Message(err)))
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

// sourceHelp says what --from takes.
const sourceHelp = "a snapshot file, a backup directory, or s3://BUCKET/PREFIX"

// Source holds the flags that name the past of a store.
type Source struct {
	DestinationFlags
	Timeline string

	skipHash   bool
	fromBackup bool
}

// Define defines --from, and the flags that go with it.
func (s *Source) Define(f *command.Flags) {
	f.Under("Flags for reading a backup", func() {
		s.defineFrom(f, "--from SOURCE", sourceHelp)
		s.DefineChoice(f, "which timeline (unbroken history of the store) to read; if not given, the newest timeline that contains the moment")
		s.DefineSkipHash(f)
	})
}

// DefineOptional is Define for a command that also works without a source. There --local alone does not ask for the backup.
func (s *Source) DefineOptional(f *command.Flags) {
	f.Own("--from-backup", "with --local: read the server's own backup, as if you gave its --backup-to as --from", &s.fromBackup)
	s.Define(f)
}

// DefineChoice defines the flags that name a continuous backup within a place. The argument is the help of --timeline.
func (s *Source) DefineChoice(f *command.Flags, timeline string) {
	f.Server("--backup-store ID", "which store to use, if the backup contains several. keelson backup list shows them", &s.Store)
	f.Own("--timeline ID", timeline, &s.Timeline)
}

// DefineSkipHash defines --skip-hash-check.
func (s *Source) DefineSkipHash(f *command.Flags) {
	f.Own("--skip-hash-check", "do not check a snapshot's sha256. Needed for files without one, such as member/snap/db", &s.skipHash)
}

// Given reports whether the command line names a source. A variable does not count: it may be meant for the server.
func (s *Source) Given() bool { return s.fromBackup || s.flags.Given("from") }

// Refuse is for a run without a source. It returns a usage error if a flag would be ignored. The arguments are those that the caller uses.
func (s *Source) Refuse(used ...string) error {
	for _, name := range slices.Concat([]string{"backup-identity-file", "backup-store", "timeline", "skip-hash-check"}, BucketFlags) {
		if s.flags.Given(name) && !slices.Contains(used, name) {
			return command.UsageError("--%s is for a continuous backup or a snapshot: give --from too", name)
		}
	}
	return nil
}

// Options returns the source that the flags and variables name.
func (s *Source) Options() (o source.Options, _ error) {
	switch {
	case !s.fromBackup:
	case !For(s.flags).Local():
		return o, command.UsageError("--from-backup needs --local. From another machine, give --from")
	case s.flags.Given("from"):
		return o, command.UsageError("--from-backup and --from cannot be used together: give only one")
	default:
		s.place = "" // the flag overrides the variable
	}
	if err := s.borrowPlace(); err != nil {
		return o, err
	}
	if s.place == "" {
		return o, command.UsageError("name the backup with --from: " + sourceHelp + ". " + orLocal)
	}
	s.warnWithoutBucket()
	return s.Named(s.place), nil
}

// Named returns the options for a source whose name comes from elsewhere.
func (s *Source) Named(name string) source.Options {
	o := s.Access(name)
	o.Timeline = s.Timeline
	o.Hash = etcdfile.Options{NeedHash: !s.skipHash, SkipHash: s.skipHash}
	if s.flags.Given("backup-store") {
		o.Store = s.Store
	} else {
		o.DefaultStore = s.Store
	}
	return o
}

// The code below fills in the DestinationFlags from the running server, or from the installed settings.

// borrowed is what the DestinationFlags have taken from the server, beside the values of flags.
type borrowed struct {
	// tried is set at the first attempt. server is nil if that has failed.
	tried  bool
	server *Server
	// credentialsFile and caFile are the paths to open. The flags keep the real names, which remedies quote.
	credentialsFile, caFile string
	// writesDir is set if the command writes to the server's own directory.
	writesDir bool
	// getenv replaces the caller's variables for the bucket. It may be nil.
	getenv func(string) string
}

// destinationOf returns the destination of a running server, with its variables.
func destinationOf(server *Server) destination.Destination {
	d := server.Settings.Backup.Destination().WithGetenv(server.getenv).PinnedByVariables()
	if server.Host {
		return d.Sub("")
	}
	return d
}

func (s *DestinationFlags) namingFlag() string {
	if s.reads {
		return "from"
	}
	return "backup-to"
}

// borrowPlace takes the server's destination, if no flag or variable names one.
func (s *DestinationFlags) borrowPlace() error {
	if err := s.checkUnnamed(); err != nil || s.place != "" || !For(s.flags).Local() {
		return err
	}
	flag := s.namingFlag()
	server, err := For(s.flags).running(flag)
	if err != nil {
		return err
	}
	s.borrowed = borrowed{tried: true, server: server}
	its := destinationOf(server)
	name := its.String()
	switch {
	case !its.IsSet():
		return refuse(flag, "%v has no --backup-to", server)
	case server.Host && !s.TakesHost:
		return refuse(flag, "a host has a folder for each store, which keelson backup list --local shows")
	case its.InBucket():
		// The server chose the bucket, so the files in the caller's home count only if they are the server's too.
		if err := s.borrowAccess(its.With(s.opening()), its, its.HasCredentials() || !server.likeCaller()); err != nil {
			return err
		}
	case s.writes:
		name, err = server.writableDir(name)
		s.borrowed.writesDir = true
	default:
		name, err = server.dir(name)
	}
	if err != nil {
		return refuse(flag, "the server's --backup-to cannot be used: %v", err)
	}
	s.flags.Program.NoteOnFailure("Using its backups in " + name + ".")
	s.place = name
	s.borrowStore()
	return nil
}

// borrowFor takes the server's settings for a place or a file that the caller has named. The command may need none of them, so a
// failure is only a warning.
func (s *DestinationFlags) borrowFor(name string) {
	if s.borrowed.tried || !For(s.flags).Local() {
		return
	}
	s.borrowed.tried = true
	server, err := For(s.flags).running("backup-identity-file and the flags for a bucket where needed")
	if err != nil {
		if s.flags.Value("endpoints") == nil || s.Offline { // otherwise --local is for the connection, which reports its own error
			s.flags.Program.Warn("--local", err.Error())
		}
		return
	}
	s.borrowed.server = server
	d, its := s.named(name), destinationOf(server)
	if d.InBucket() {
		if !d.SameBucket(its) {
			return
		}
		if err := s.borrowAccess(d, its, its.HasCredentials()); err != nil {
			s.flags.Program.Warn("--local", err.Error())
		}
	}
	if d.SameName(its) {
		s.borrowStore()
	}
}

// UseSettings fills in the flags that were not given from the installed settings, in place of the running server. getenv has the
// server's variables. Only the server's own bucket gets its credentials. UseSettings reports whether the source is the server's own
// backup. Call it before Options.
func (s *Source) UseSettings(o *config.Options, getenv func(string) string) (own bool, _ error) {
	s.borrowed.tried = true
	server := o.BackupDestination().WithGetenv(getenv).Pinned()
	switch err := s.checkUnnamed(); {
	case err != nil:
		return false, err
	case s.place == "" && !server.IsSet():
		return false, refuse("from", "the server's settings have no backup-to")
	case s.place == "":
		s.place = server.String()
		s.flags.Program.NoteOnFailure("Using its backups in " + s.place + ".")
	}
	if !s.flags.Given("backup-identity-file") {
		s.Server.BackupIdentityFile = cmp.Or(s.Server.BackupIdentityFile, o.BackupIdentityFile)
	}
	d := s.named(s.place)
	sameBucket := d.SameBucket(server)
	if sameBucket {
		s.inherit(d, server.Access())
	}
	own = d.SameName(server) && (sameBucket || !d.InBucket())
	if own && s.Store == "" {
		s.Store = o.BackupStore
	}
	return own, nil
}

// borrowAccess lets d inherit from the destination of a running server. If one of the server's files cannot be used, d inherits no
// credentials. It still gets the endpoint, because the caller's own credentials would otherwise go to another service.
func (s *DestinationFlags) borrowAccess(d, its destination.Destination, withCredentials bool) (err error) {
	server, lent := s.borrowed.server, its.Access()
	lent.Getenv = nil
	if d.Access().S3.CAFile == "" {
		if s.borrowed.caFile, err = server.file(lent.S3.CAFile); err != nil {
			lent.S3.CAFile = ""
			err = refuse("backup-s3-trusted-ca-file", "%v", err)
		}
	}
	if err == nil && withCredentials && !d.HasCredentials() {
		if s.borrowed.credentialsFile, err = server.bucketCredentials(); err != nil {
			err = refuse("backup-s3-credentials-file", "%v", err)
		} else {
			lent.Getenv = its.SafeVariables()
		}
	}
	s.inherit(d, lent)
	return err
}

// inherit fills in the flags for the bucket of d from a server's settings.
func (s *DestinationFlags) inherit(d destination.Destination, server destination.Access) {
	if !s.writes {
		server.S3 = server.S3.ForReading()
	}
	access := d.Inherit(server).Access()
	s.borrowed.getenv = access.Getenv
	if d.IsS3() {
		s.Server.BackupS3 = access.S3
	}
}

// borrowStore takes the settings that hold only for the server's own destination.
func (s *DestinationFlags) borrowStore() {
	o, b := &s.Server, s.borrowed.server.Settings.Backup
	if s.Store == "" && s.flags.FirstGiven("backup-store", "other-store") == "" {
		s.Store = b.Store
		if s.Store != "" && s.flags.Value("backup-store") != nil { // the destination may also have a former store
			s.flags.Program.NoteOnFailure("Using its --backup-store=" + s.Store + ".")
		}
	}
	if len(o.BackupRecipients) == 0 && !o.BackupUnencrypted {
		o.BackupRecipients = b.Recipients
		o.BackupUnencrypted = b.Unencrypted
	}
}

// borrowIdentities takes the server's secret keys. The backup may not be encrypted, so a failure is shown only beside a later error.
func (s *DestinationFlags) borrowIdentities() {
	server := s.borrowed.server
	if server == nil || server.Settings.Backup.IdentityFile == "" || s.flags.Given("backup-identity-file") {
		return
	}
	var err error
	if s.keys, err = readFile(server.process, server.Settings.Backup.IdentityFile, agekeys.Identities); err != nil {
		s.flags.Program.NoteOnFailure(fmt.Sprintf("Continuing without the server's secret key: %v.", err))
	}
}

// named returns where a name leads, with the caller's flags and variables. An invalid name leads nowhere, and is refused when it is opened.
func (s *DestinationFlags) named(name string) destination.Destination {
	d, _ := destination.ParseSource(name)
	return d.With(s.opening())
}

// opening returns the files and the variables with which a bucket is opened.
func (s *DestinationFlags) opening() destination.Access {
	a := s.Server.BucketAccess()
	a.S3.CredentialsFile = cmp.Or(s.borrowed.credentialsFile, a.S3.CredentialsFile)
	a.S3.CAFile = cmp.Or(s.borrowed.caFile, a.S3.CAFile)
	if a.Getenv = s.borrowed.getenv; a.Getenv == nil {
		a.Getenv = s.flags.Program.Getenv
	}
	return a
}
