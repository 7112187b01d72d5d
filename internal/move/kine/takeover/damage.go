package takeover

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// This file keeps damage in kine's retired file away from the store (T7).

// damagedFileError says that kine's SQLite file is damaged, and that the store beside it exists.
type damagedFileError struct {
	file  string // absolute, without symlinks
	cause error
}

func (e *damagedFileError) Error() string {
	return fmt.Sprintf("kine's old file %s: %v. Keelson's data does not depend on that file, and is in %s", e.file, e.cause, e.file+Suffix)
}

func (e *damagedFileError) Unwrap() error { return e.cause }

func (e *damagedFileError) condition() condition.Condition {
	return condition.Condition{
		Name: condition.KineUnnoted,
		Text: fmt.Sprintf("kine's old file %s is damaged. The data is in %s, and does not depend on that file", e.file, e.file+Suffix),
		Remedy: "To move that file aside and replace it with an empty one, run: " +
			condition.Command("keelson", "kine", "accept", "--endpoint", "sqlite://"+e.file),
	}
}

// classifyDamage turns damage in kine's file into a *damagedFileError, if the store exists. It returns other errors as they are.
func (s *tableAndStore) classifyDamage(ctx context.Context, err error) error {
	if d, ok := s.store.(directory); ok && errors.Is(err, kinetable.ErrDamaged) {
		if has, _ := d.exists(ctx); has {
			return &damagedFileError{s.File, err}
		}
	}
	return err
}

// damagedSuffix is the time layout of the suffix that a damaged file gets.
const damagedSuffix = "-damaged-20060102-150405"

// replaceDamaged moves kine's file aside, and puts a table in its place that looks as after Drop. So Release never hands kine an empty store.
func (o Options) replaceDamaged(ctx context.Context) error {
	s := &tableAndStore{Options: o}
	unlock, err := s.lockFile(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	work := s.File + Suffix + ".empty"
	defer os.Remove(work)
	if err := s.writeEmptyFile(ctx, work); err != nil {
		return err
	}
	aside, err := datedName(s.File, damagedSuffix, func(name string) (bool, error) {
		_, err := os.Lstat(name)
		return err == nil, nil
	})
	if err != nil {
		return err
	}
	for _, suffix := range []string{"-wal", "-shm", "-journal", ""} { // SQLite would apply an old journal to the new file
		if err := datadir.Rename(s.File+suffix, aside+suffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	s.Logger.Warn("kine's damaged file is moved aside. It has old values, so delete it when you no longer need them", "file", aside)
	return datadir.Rename(work, s.File)
}

// writeEmptyFile creates the replacement for kine's file, with the same owner and mode.
func (s *tableAndStore) writeEmptyFile(ctx context.Context, path string) error {
	if err := owner.WriteFile(path, nil, 0o600); err != nil {
		return err
	}
	_ = owner.Replace(path, filepath.Base(s.File)) // only root can change the owner, and some file systems have no modes
	table, err := kinetable.OpenFile(ctx, path)
	if err != nil {
		return err
	}
	n, _ := readNote(s.File) // with a lower number than the note's, the new file would look like an old copy
	return errors.Join(table.Drop(ctx), table.Seal(ctx), table.SetSerial(ctx, n.Serial+1), table.Close())
}
