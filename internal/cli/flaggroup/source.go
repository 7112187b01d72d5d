package flaggroup

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
)

// FindSource opens a source, and prints its notes. The caller must close it.
func FindSource(ctx context.Context, p *command.Program, o source.Options) (*source.Source, error) {
	shown := o.Name
	if strings.Contains(shown, "@") { // Find has yet to refuse a URL with a password
		shown = cmp.Or(destination.OnlyScheme(shown), shown)
	}
	p.Progress().Set("reading " + printable.Name(shown))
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
