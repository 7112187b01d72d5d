package takeover

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
)

// Suffix is appended to the path of kine's file to get the path of Keelson's data directory.
const Suffix = datadir.KineSuffix

// FileVariable turns the copy in kine's SQLite file off, if its value is "off".
const FileVariable = "KEELSON_KINE_FILE"

// FileOff reads FileVariable.
func FileOff(environ []string) (off bool, _ error) {
	for _, entry := range environ {
		if value, ok := strings.CutPrefix(entry, FileVariable+"="); ok {
			value = strings.TrimSpace(value)
			if off = strings.EqualFold(value, "off"); !off && value != "" {
				return false, fmt.Errorf("%s must be off or empty, not %q", FileVariable, value)
			}
		}
	}
	return off, nil
}

// Endpoint returns the --endpoint that names a file.
func Endpoint(file string) string {
	if strings.ContainsAny(file, "?#%") { // the endpoint is decoded once, and a file: URI once more
		return "sqlite://file:" + strings.NewReplacer("%", "%2525", "?", "%253f", "#", "%2523").Replace(file)
	}
	return "sqlite://" + file
}

// openFile takes the takeover lock, and then looks at kine's file. The order matters: a server that waited for the lock with the file
// open would be mistaken for a running kine.
func (s *tableAndStore) openFile(ctx context.Context) (done func(), err error) {
	if err := s.findFile(); err != nil {
		return nil, err
	}
	unlock, err := s.lockFile(ctx)
	if err != nil {
		return nil, err
	}
	done = func() {
		s.closeFile()
		unlock()
	}
	s.open = kinetable.OpenFile
	if err := s.look(ctx); err != nil {
		done()
		return nil, err
	}
	return done, nil
}

// findFile resolves the path of kine's file. It creates the file's directory, unless Options.IfThere is set.
func (s *tableAndStore) findFile() (err error) {
	if !s.IfThere {
		if err := syncdir.MkdirAll(filepath.Dir(s.File)); err != nil {
			return err
		}
	}
	if s.File, err = resolve(s.File); err != nil || !s.IfThere {
		return err
	}
	if _, err := os.Stat(s.dataDir()); err == nil {
		return nil
	}
	_, err = os.Stat(s.File)
	return err
}

// resolve returns an absolute path without symlinks. So different paths to the same file select the same store. The file may be missing.
func resolve(path string) (string, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return "", err
	}
	if resolved, err := filepath.EvalSymlinks(path); !errors.Is(err, fs.ErrNotExist) {
		return resolved, err
	}
	dir, err := filepath.EvalSymlinks(filepath.Dir(path))
	if err != nil {
		return "", err
	}
	target, err := os.Readlink(path)
	switch {
	case err != nil:
		return filepath.Join(dir, filepath.Base(path)), nil
	case filepath.IsAbs(target):
		return resolve(target)
	}
	return resolve(filepath.Join(dir, target))
}

// writeNewFile creates a database with the owner and the mode of kine's file.
func (s *tableAndStore) writeNewFile(ctx context.Context, path string, prepare func(*kinetable.DB) error) error {
	if err := owner.WriteFile(path, nil, 0o600); err != nil {
		return err
	}
	// Only root can change the owner, and some file systems have no modes.
	if err := owner.Replace(path, filepath.Base(s.File)); err != nil {
		_ = owner.Match(path, filepath.Base(s.dataDir()))
	}
	table, err := kinetable.OpenFile(ctx, path)
	if err != nil {
		return err
	}
	return errors.Join(prepare(table), table.Close())
}

// fileState changes when a file is written or replaced. It is zero for a missing file.
type fileState struct {
	Inode          uint64
	Size, Modified int64
}

func statFile(path string) fileState {
	info, err := os.Stat(path)
	if err != nil {
		return fileState{}
	}
	return fileState{info.Sys().(*syscall.Stat_t).Ino, info.Size(), info.ModTime().UnixNano()}
}

// directory is a store in a data directory.
type directory struct {
	path   string
	logger *slog.Logger
	// publishing is called with the path of a complete draft, before that gets the store's name. Optional.
	publishing func(ctx context.Context, draft string) error
}

func (d directory) name() string { return d.path }

func (d directory) database() string { return datadir.Database.In(d.path) }

func (d directory) exists(context.Context) (bool, error) {
	_, err := os.Stat(d.database())
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

func (d directory) create(ctx context.Context, fill func(*datastore.Draft) error) error {
	work := d.path + ".new"
	if err := os.RemoveAll(work); err != nil { // a crash may have left this directory
		return err
	}
	defer os.RemoveAll(work)
	if err := datastore.CreateIn(work, d.logger, fill); err != nil {
		return err
	}
	if d.publishing != nil {
		if err := d.publishing(ctx, work); err != nil {
			return err
		}
	}
	_ = syscall.Rmdir(d.path) // removes only an empty directory
	return datadir.Rename(work, d.path)
}

// lock holds the database open, so that no server starts on it. It also succeeds if the file is damaged: the user must always be able to
// go back to kine.
func (d directory) lock(ctx context.Context) (unlock func(), _ error) {
	log, err := datastore.ReopenSQLite(ctx, sqlite.Options{Path: d.database(), Logger: d.logger, ReadOnly: true})
	switch {
	case err == nil:
		return func() { log.Close() }, nil
	case errors.Is(err, drivers.ErrLocked), errors.Is(err, fs.ErrPermission), ctx.Err() != nil:
		return nil, err
	}
	return func() {}, nil
}

// rename appends the date in a layout to the store's name.
func (d directory) rename(ctx context.Context, layout string) (string, error) {
	unlock, err := d.lock(ctx)
	if err != nil {
		return "", err
	}
	defer unlock()
	aside, err := datedName(d.path, layout, datadir.Exists)
	if err != nil {
		return "", err
	}
	return aside, datadir.Rename(d.path, aside)
}
