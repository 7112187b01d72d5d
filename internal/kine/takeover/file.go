package takeover

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/server/datastore"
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
		if err := disk.MkdirAllSynced(filepath.Dir(s.File)); err != nil {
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

// Two small files lie beside kine's file and the store, so that a copy of only one of those lacks them:
//
//   - The lock file has the takeover lock. Its content is spare space: SQLite needs some to open and seal the file, and a server must
//     start on a full disk too.
//   - The place file, version 1, has the ID of the store that keeps the file here, in hexadecimal. It is hidden, because operators
//     remove kine's file and its WAL with "rm state.db*".

// spareBytes is given up in steps, because the store may take one before SQLite does.
const spareBytes, spareStep = 1 << 20, 256 << 10

func (s *tableAndStore) lockPath() string { return s.dataDir() + ".lock" }

// lockFile takes the takeover lock.
func (s *tableAndStore) lockFile(ctx context.Context) (unlock func(), err error) {
	s.store = directory{path: s.dataDir(), logger: s.Logger, publishing: s.beforePublishing}
	_, err = os.Stat(s.lockPath())
	isNew := errors.Is(err, fs.ErrNotExist)
	if isNew && s.DryRun { // nobody holds the lock, and a dry run leaves no file
		return func() {}, nil
	}
	lock, err := owner.OpenFile(s.lockPath(), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, errors.Join(err, s.checkMount())
	}
	if isNew {
		// The lock file gets the same owner as kine's file. Otherwise running as root would leave a lock file that the server cannot open.
		_ = owner.Match(s.lockPath(), filepath.Base(s.File)) // only root can do that, and only root needs to
	}
	err = s.await(ctx, otherServer, func() (bool, error) {
		err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
		if errors.Is(err, syscall.EWOULDBLOCK) {
			return false, nil
		}
		return true, err
	})
	if err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	return func() { disk.Locked{File: lock}.Close() }, nil
}

// awaitFile repeats try while another program holds kine's file. It waits for 30 seconds, as kine does.
func (o Options) awaitFile(ctx context.Context, try func() error) error {
	return datastore.AwaitUnused(ctx, o.Logger, o.File, func() error {
		switch err := try(); {
		case kinetable.IsLocked(err):
			return heldError{fmt.Errorf("%w (%s has the file open)", err, kinetable.Holder(o.File))}
		case errors.Is(err, kinetable.ErrInUse):
			return heldError{err}
		default:
			return err
		}
	})
}

// heldError is an error after which datastore.AwaitUnused tries again.
type heldError struct{ error }

func (e heldError) Unwrap() []error { return []error{e.error, drivers.ErrLocked} }

func (s *tableAndStore) placePath() string {
	return filepath.Join(filepath.Dir(s.File), "."+filepath.Base(s.dataDir())+".place-v1")
}

func (s *tableAndStore) placeText() string { return fmt.Sprintf("%016x\n", s.record.Stamp.ID) }

// livesHere reports whether the place file names the store.
func (s *tableAndStore) livesHere() bool {
	text, err := os.ReadFile(s.placePath())
	return err == nil && string(text) == s.placeText()
}

// moveIn makes the place file name the store, and renews the spare space if the disk has room.
func (s *tableAndStore) moveIn() error {
	if sizeOf(s.lockPath()) < spareBytes && hasRoom(s.dataDir(), workingBytes) {
		if f, err := disk.OpenFile(s.lockPath(), os.O_RDWR, 0); err == nil {
			_ = f.Allocate(spareBytes) // a file system may not support that
			f.Close()
		}
	}
	if s.livesHere() {
		return nil
	}
	err := datadir.WriteFile(s.placePath(), []byte(s.placeText()))
	_ = owner.Match(s.placePath(), filepath.Base(s.File)) // as for the lock file
	return err
}

// giveUpSpace frees a part of the spare space, and reports whether there was any.
func (s *tableAndStore) giveUpSpace() bool {
	size := sizeOf(s.lockPath())
	return size > 0 && os.Truncate(s.lockPath(), max(size-spareStep, 0)) == nil
}

// The code below keeps a takeover, and the copy in kine's file, from taking the space that the store needs.
// A store refuses new data once the free space falls into its reserve.

const (
	// workingBytes is what a store needs beside its database and its reserve: two segments of the Raft log.
	workingBytes = 16 << 20
	// smallUpdate is not worth holding back.
	smallUpdate = 1 << 20
)

func sizeOf(path string) int64 {
	info, err := os.Stat(path)
	if err != nil {
		return 0
	}
	return info.Size()
}

// hasRoom reports whether a store still takes new data after so many bytes were written beside it.
func hasRoom(dataDir string, bytes int64) bool {
	space := disk.SpaceOf(filepath.Dir(dataDir))
	space.Free -= bytes
	return space.Free > 0 && !space.InReserve(sizeOf(datadir.Database.In(dataDir)))
}

// checkRoomToWork returns an error unless a new store can take writes, and can write its live keys into kine's file.
func (s *tableAndStore) checkRoomToWork(draft string) error {
	if s.liveBytes == 0 || hasRoom(draft, s.roomToWork(s.liveBytes)) {
		return nil
	}
	return s.errNoRoom(sizeOf(datadir.Database.In(draft)), s.liveBytes)
}

func (s *tableAndStore) roomToWork(live int64) int64 {
	if s.FileOff {
		return workingBytes
	}
	return workingBytes + max(updateBytes(live, 0)-sizeOf(s.File), 0) // kine's rows give their space back first
}

// roomForRows returns how many bytes of rows the copy may take. In the worst case, half of each page of the store stays empty.
func (s *tableAndStore) roomForRows() int64 {
	if s.File == "" {
		return math.MaxInt64
	}
	return (disk.SpaceOf(filepath.Dir(s.File)).Free - s.roomToWork(s.liveBytes)) * 3 / 8 // a quarter is for the reserve
}

// explainFull says how much space a takeover needs whose copy has filled the disk.
func (s *tableAndStore) explainFull(err error) error {
	if !errors.Is(err, drivers.ErrNoSpace) && !kinetable.IsFull(err) {
		return err
	}
	return s.errNoRoom(s.liveBytes*8/5, s.liveBytes) // half of each page may stay empty
}

func (s *tableAndStore) errNoRoom(store, live int64) error {
	const mib = 1 << 20
	wal := sizeOf(s.File + "-wal") // it is still there only if SQLite had no room to move it into the file
	return fmt.Errorf("the disk of %s has too little room for a copy of the live keys and for work. The data stays with kine. Keelson needs about %d MiB of free space",
		s.File, (wal+store+store/3+s.roomToWork(live))/mib+1)
}

// updateBytes returns the space that an update needs. Its bytes pass through the WAL, and so many of them fit into the file as it is.
func updateBytes(bytes, reused int64) int64 { return bytes + max(bytes-reused, 0) }

// checkRoomToUpdate returns an error if the file must not get so many bytes. The arguments are those of updateBytes.
func (s *tableAndStore) checkRoomToUpdate(bytes, reused int64) error {
	if bytes+sizeOf(s.File+"-wal") < smallUpdate || hasRoom(s.dataDir(), updateBytes(bytes, reused)) {
		return nil
	}
	return disk.ErrReserve
}
