package resolve

import (
	"slices"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cli/command"
)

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
