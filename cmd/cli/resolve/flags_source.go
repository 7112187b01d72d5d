package resolve

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/migrate"
)

// FindSource opens a source, and prints its notes. The caller must close it.
func FindSource(ctx context.Context, p *command.Program, o source.Options) (*source.Source, error) {
	shown := o.Name
	if strings.Contains(shown, "@") { // Find has yet to refuse a URL with a password
		shown = cmp.Or(destination.OnlyScheme(shown), shown)
	}
	p.Progress().Set("reading " + human.PrintableName(shown))
	defer p.Progress().Clear()
	from, err := source.Find(ctx, o)
	if err != nil {
		return nil, err
	}
	p.Note(from.Notes...)
	return from, nil
}

// NoteNewerSnapshot is for a command that reads the newest moment without asking. It says so if a snapshot is newer still.
func NoteNewerSnapshot(ctx context.Context, p *command.Program, from *source.Source, at source.Moment) {
	// Other errors either do not concern the moment, or come again when it is opened.
	if newer, ok := errors.AsType[*source.NewerSnapshotError](from.CheckMoment(ctx, at)); ok {
		p.Note("warning: " + newer.Error() + ". To read that snapshot, give it as --from.")
	}
}

// BackupAsFile is a backup as the source of a migration. The caller must call Close when the migration has ended.
type BackupAsFile struct {
	Program *command.Program
	Options source.Options
	At      source.Moment
	Careful bool // as in source.Source

	opened  []io.Closer
	reached int64
}

// Reached is for migrate.Options.Reached.
func (b *BackupAsFile) Reached() int64 { return b.reached }

// Open is for migrate.Options.OpenBackup.
func (b *BackupAsFile) Open(ctx context.Context) (*etcdfile.File, error) {
	from, err := FindSource(ctx, b.Program, b.Options)
	if err != nil {
		return nil, err
	}
	b.opened, b.reached = append(b.opened, from), from.Reached()
	if err := from.CheckMoment(ctx, b.At); err != nil {
		return nil, err
	}
	from.Careful = b.Careful
	state, err := from.Open(ctx, b.At)
	if err != nil {
		return nil, err
	}
	b.opened = append(b.opened, state)
	b.Program.Note(state.Notes...)
	b.Program.Note("The source is "+state.Title+".", display.DescribeAge(state.At.Time))
	return state.AsFile(ctx, b.Options.TempDir)
}

// Close releases the backup.
func (b *BackupAsFile) Close() {
	for _, opened := range slices.Backward(b.opened) {
		_ = opened.Close() // it was only read, and the migration has closed its file
	}
}

// MomentHelp describes a flag that SetMomentOrLatest parses.
const MomentHelp = "latest, " + source.MomentForms

// SetMoment returns the function that parses a flag's value into *to.
func SetMoment(f *command.Flags, to *source.Moment) func(string) error {
	return func(text string) (err error) {
		*to, err = source.ParseMoment(text, f.Program.Machine.Now())
		return err
	}
}

// SetMomentOrLatest is like SetMoment, but also takes "latest".
func SetMomentOrLatest(f *command.Flags, to *source.Moment) func(string) error {
	return func(text string) (err error) {
		*to, err = source.ParseMomentOrLatest(text, f.Program.Machine.Now())
		return err
	}
}

// EchoMoment prints the time that a flag was understood as. It prints nothing for a revision.
func EchoMoment(p *command.Program, flag string, m source.Moment) {
	if !m.Time.IsZero() {
		fmt.Fprintf(p.Stderr, "%s is %s (%s).\n", flag, display.Time(m.Time.UnixMilli()), m.Time.Format("Mon 2 Jan 15:04:05 MST"))
	}
}

// restOfTime matches the second word of a time that was typed without quotes, as in "--since 2h ago".
var restOfTime = regexp.MustCompile(`^(?i:ago|utc|\d{1,2}:\d\d(:\d\d)?|[\d:]*[ap]m)$`)

// momentFlag matches the flags that take a moment.
var momentFlag = regexp.MustCompile(`^--?(to|since|until)$`)

// CheckQuotes refuses an argument that seems to be part of a time. It would otherwise count as the prefix, and select no key.
func CheckQuotes(f *command.Flags, args []string) error {
	for _, word := range args[len(f.ArgsFromFlags):] {
		if restOfTime.MatchString(word) || continuesMoment(f.Line, word) {
			return command.UsageError("%q seems to be part of a time: put the whole time in quotes. If it is the prefix, write --prefix=%s", word, word)
		}
	}
	return nil
}

// continuesMoment reports whether word follows a flag's moment on the command line, and the two are a moment too, as in "--to 2 hours".
func continuesMoment(all []string, word string) bool {
	for i, arg := range all {
		name, text, joined := strings.Cut(arg, "=")
		after := all[i+1:]
		if !joined && len(after) > 0 {
			text, after = after[0], after[1:]
		}
		if !momentFlag.MatchString(name) || len(after) == 0 || after[0] != word || word == "" {
			continue
		}
		if source.Continues(text, word) {
			return true
		}
	}
	return false
}

// quietTime is the default of --quiet-time. Kubernetes' controllers renew their leases every 2 seconds.
const quietTime = 3 * time.Second

// MigrationFlags are the names of the flags of DefineMigration.
var MigrationFlags = []string{"from-password-file", "lost-quorum", "wal-dir", "ignore-wal", "renumber", "quiet-time", "tmp-dir"}

// DefineMigration defines the flags that say how the source of a migration is read.
func DefineMigration(f *command.Flags, o *migrate.Options, passwordFile *string) {
	o.QuietTime = quietTime
	f.Own("--from-password-file FILE", "a file with the password for the source's database, or for its etcd user", passwordFile)
	f.Own("--lost-quorum", "copy from a running server even if it lags behind its cluster or has no leader", &o.LostQuorum)
	f.Own("--wal-dir DIR", "the --wal-dir of the source's server, if the source is a data directory", &o.WALDir)
	f.Own("--ignore-wal", "if the source's server did not shut down cleanly, copy only its database, and ignore the write-ahead log", &o.IgnoreWAL)
	f.Own("--renumber", "for kine: assign new revisions to changes that have the same revision, and to all later changes", &o.Renumber)
	f.Own("--quiet-time DURATION", "how long to check that a running source receives no writes, before the target is written; "+quietTime.String()+" if not given", &o.QuietTime)
	f.Own("--tmp-dir DIR", "the directory for a temporary copy; TMPDIR if not given", &o.TempDir)
}
