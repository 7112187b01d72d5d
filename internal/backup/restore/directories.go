package restore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/server/config"
)

// ErrUnsynced means that the data are in place, but syncing the last rename failed.
var ErrUnsynced = errors.New("the data was written and checked, but the disk failed at the last sync: examine the disk, move the directories away and restore again")

// destDir is a destination directory. New files are written in a work subdirectory, and then moved into the directory itself.
type destDir struct {
	dir  string // without symlinks
	made bool   // the restore created dir
	free func()
}

func (p *destDir) path(name string) string { return filepath.Join(p.dir, name) }

func (p *destDir) work(name string) string { return filepath.Join(p.dir, datadir.Restoring, name) }

// lockDestDir creates dir if needed, and locks its work directory.
func lockDestDir(dir string) (*destDir, error) {
	_, err := os.Lstat(dir)
	p := &destDir{dir: dir, made: errors.Is(err, fs.ErrNotExist)}
	if p.free, err = hold(p.work("")); err != nil {
		if p.made && !errors.Is(err, ErrBusy) {
			_ = os.Remove(p.dir) // only if empty
		}
		return nil, err
	}
	return p, nil
}

// release removes the work directory if it is empty, and unlocks p.dir. If the restore created p.dir and left it empty, that is removed too.
// Unlocking must come first, because NFS keeps the removed lock file in the directory while that file is open.
func (p *destDir) release() {
	_ = removeHeld(p.work(""))
	p.free()
	if p.made {
		_ = os.Remove(p.dir)
	}
}

// lockedDirs holds the locked destination directories of a member.
type lockedDirs struct {
	data *destDir
	wal  *destDir               // nil without a --wal-dir
	sync func(dir string) error // fsyncs a directory, so that its entries are durable
}

// resolvedDirs holds the real paths of a member's directories.
type resolvedDirs struct {
	opts      *config.Options
	data, wal string // without symlinks; wal is empty if there is no --wal-dir
	within    string // the name of the --wal-dir, if it is inside the data directory
}

func resolveDirs(opts *config.Options) (t resolvedDirs, err error) {
	t.opts = opts
	if t.data, err = resolve(opts.DataDir); err != nil || opts.WALDir == "" {
		return t, err
	}
	if t.wal, err = resolve(opts.WALDir); err != nil {
		return t, err
	}
	t.within, err = inside(t.data, t.wal)
	return t, err
}

// Vacant returns an error unless the data directory and the WAL directory are empty. It ignores files left by a killed restore.
func Vacant(opts *config.Options) error {
	t, err := resolveDirs(opts)
	if err != nil {
		return err
	}
	return t.vacant()
}

// vacant implements Vacant. The error text is etcdutl's.
func (t *resolvedDirs) vacant() error {
	if err := vacant(t.data, t.within); err != nil {
		return fmt.Errorf("data-dir %q not empty or could not be read: %w", t.opts.DataDir, err)
	}
	if t.wal == "" {
		return nil
	}
	mine := ""
	if hasOrphanedWAL(t.data, t.wal) {
		mine = datadir.Raft
	}
	if err := vacant(t.wal, mine); err != nil {
		return fmt.Errorf("wal-dir %q not empty or could not be read: %w", t.opts.WALDir, err)
	}
	return nil
}

// lockDirs locks a member's directories, and cleans up after a killed restore. check returns an error if the directories must not be
// restored to. The caller must call release.
func lockDirs(opts *config.Options, check func(*resolvedDirs) error) (*lockedDirs, error) {
	t, err := resolveDirs(opts)
	if err == nil {
		err = check(&t)
	}
	if err != nil {
		return nil, err
	}
	s := &lockedDirs{sync: syncdir.Strict}
	if s.data, err = lockDestDir(t.data); err != nil {
		return nil, err
	}
	if t.wal != "" {
		s.wal, err = lockWALDir(t.wal, t.data)
	}
	// Check again, because a server may have started meanwhile. A server creates the directory "member" and then looks for "restoring".
	// A restore creates "restoring" and then looks for "member". So the server or the restore notices the conflict.
	if err == nil {
		err = check(&t)
	}
	if err == nil {
		err = s.removeUnfinished()
	}
	if err != nil {
		s.release()
		return nil, err
	}
	return s, nil
}

// resolve returns the absolute path of dir without symlinks. dir need not exist.
func resolve(dir string) (string, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return "", err
	}
	real, err := filepath.EvalSymlinks(dir)
	if !errors.Is(err, fs.ErrNotExist) {
		return real, err
	}
	if _, lerr := os.Lstat(dir); lerr == nil {
		return "", fmt.Errorf("%s is a symlink to a missing file: %w", dir, err)
	}
	above, err := resolve(filepath.Dir(dir))
	return filepath.Join(above, filepath.Base(dir)), err
}

// inside returns the path of the WAL directory relative to the data directory. It returns "" if the WAL directory is elsewhere.
func inside(data, wal string) (name string, err error) {
	name, err = filepath.Rel(data, wal)
	switch {
	case err != nil:
		return "", err
	case name == ".." || strings.HasPrefix(name, "../"):
		return "", nil
	case name == "." || name == datadir.Member || name == datadir.Restoring || name == datadir.Restoring+lockSuffix || strings.Contains(name, "/"):
		return "", fmt.Errorf("wal-dir %q collides with files in the data directory: choose a directory next to it, or directly under it", wal)
	}
	return name, nil
}

// vacant returns an error unless dir is empty. It ignores a restore's work files, lost+found, and the entry named by "other".
func vacant(dir, other string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, e := range entries {
		switch e.Name() {
		case datadir.Restoring, datadir.Restoring + lockSuffix, "lost+found", other:
		default:
			return fmt.Errorf("it contains %q", e.Name())
		}
	}
	return nil
}

// placedWAL is a file in the work directory. It identifies the Raft log that the restore moved into --wal-dir.
const placedWAL = "placed-wal"

// hasOrphanedWAL reports whether an interrupted restore moved its Raft log into the WAL directory, but did not move its data.
func hasOrphanedWAL(data, wal string) bool {
	note, err := os.ReadFile(filepath.Join(data, datadir.Restoring, placedWAL))
	if err != nil {
		return false
	}
	info, err := os.Lstat(filepath.Join(wal, datadir.Raft))
	return err == nil && string(note) == identify(info)
}

// work returns the work directories.
func (s *lockedDirs) work() datadir.Dirs {
	work := datadir.Dirs{DataDir: s.data.work("")}
	if s.wal != nil {
		work.WALDir = s.wal.work("")
	}
	return work
}

// removeUnfinished removes the files of an unfinished restore.
func (s *lockedDirs) removeUnfinished() error {
	if s.wal != nil {
		if err := s.rollBackWAL(); err != nil {
			return err
		}
	}
	return empty(s.data.work(""))
}

// rollBackWAL removes the Raft log of an unfinished restore, even if the log was already moved into place.
func (s *lockedDirs) rollBackWAL() error {
	if hasOrphanedWAL(s.data.dir, s.wal.dir) {
		if err := errors.Join(os.RemoveAll(s.wal.work(datadir.Raft)), disk.RenameFile(s.wal.path(datadir.Raft), s.wal.work(datadir.Raft))); err != nil {
			return err
		}
		// The caller removes placedWAL from another disk. A Raft log that came back after that would count as a store.
		if err := syncdir.Strict(s.wal.dir); err != nil {
			return err
		}
	}
	return empty(s.wal.work(""))
}

// place moves the finished directories into place. It moves the Raft log first and the data last, because moving the data commits the
// restore.
func (s *lockedDirs) place() error {
	if s.wal != nil {
		if info, err := os.Lstat(s.wal.work(datadir.Raft)); err == nil {
			if err := datadir.WriteFile(s.data.work(placedWAL), []byte(identify(info))); err != nil {
				return err
			}
			if err := errors.Join(disk.RenameFile(s.wal.work(datadir.Raft), s.wal.path(datadir.Raft)), s.sync(s.wal.dir)); err != nil {
				return err
			}
		}
	}
	if err := disk.RenameFile(s.data.work(datadir.Member), s.data.path(datadir.Member)); err != nil {
		return err
	}
	// A server may already be running on the data, so a failed sync must not undo the restore.
	// Return ErrUnsynced, which tells lockedDirs.finish to keep the files.
	if err := s.sync(s.data.dir); err != nil {
		return fmt.Errorf("%w: %w", ErrUnsynced, err)
	}
	s.data.warnIfLeftToRoot()
	_ = empty(s.data.work("")) // removes placedWAL, which is now obsolete
	return nil
}

// finish returns err. If the restore has failed, it removes the unfinished files first.
func (s *lockedDirs) finish(err error) error {
	if err != nil && !errors.Is(err, ErrUnsynced) {
		err = errors.Join(err, s.removeUnfinished())
	}
	return err
}

// release removes the work directories if they are empty, and unlocks the member's directories.
func (s *lockedDirs) release() {
	if s.wal != nil {
		s.wal.release()
	}
	s.data.release()
}

// identify returns an ID for a directory. The ID survives a rename, but changes if another directory takes the same path.
func identify(info fs.FileInfo) string {
	s := info.Sys().(*syscall.Stat_t)
	return fmt.Sprintf("%d %d %d", s.Dev, s.Ino, info.ModTime().UnixNano())
}

// move renames a directory durably. It replaces an empty directory at the destination.
func move(from, to string) error {
	_ = os.Remove(to) // only if empty
	return datadir.Rename(from, to)
}
