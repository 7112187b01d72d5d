package restore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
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
	s := &lockedDirs{sync: disk.SyncStrictly}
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
		if err := disk.SyncStrictly(s.wal.dir); err != nil {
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

// ErrBusy means that another process is already restoring to the same directory.
var ErrBusy = errors.New("another restore to it is running")

// lockSuffix turns a directory's path into the path of its lock file. The lock file is next to the directory, not inside it.
// NFS is the reason for both the file and its place:
//   - Other hosts see a lock only on a file that is open for writing, so the directory itself cannot be locked.
//     (With the mount options nolock or local_lock, other hosts see no locks at all.)
//   - NFS keeps a removed file under another name while the file is open. So a lock file inside the directory would keep the directory
//     from being removed.
const lockSuffix = ".lock"

// hold creates dir if needed, and locks it until the returned function is called or the process ends.
// The lock stays valid if the parent directory is renamed.
func hold(dir string) (release func(), err error) { return holdBy(dir, flock) }

func flock(f *os.File) error { return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) }

// holdBy implements hold, with a replaceable lock function. That function must return EWOULDBLOCK if the file is already locked.
func holdBy(dir string, by func(*os.File) error) (release func(), err error) {
	for {
		if err := disk.MkdirAllSynced(filepath.Dir(dir)); err != nil {
			return nil, err
		}
		held, err := lock(dir+lockSuffix, by)
		if errors.Is(err, errMoved) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("restore to %s: %w", dir, err)
		}
		if err := disk.MkdirAllSynced(dir); err != nil {
			return nil, errors.Join(err, os.Remove(held.Name()), held.Close())
		}
		return func() { disk.Locked{File: held}.Close() }, nil
	}
}

// empty removes the contents of a locked directory.
func empty(dir string) error {
	left, err := os.ReadDir(dir)
	for _, e := range left {
		err = errors.Join(err, os.RemoveAll(filepath.Join(dir, e.Name())))
	}
	return err
}

// removeHeld removes dir, which must be empty, and then its lock file. Once the lock file is gone, another process can lock dir.
func removeHeld(dir string) error {
	for _, path := range []string{dir, dir + lockSuffix} {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// errMoved means that a file was renamed or removed before it was locked.
var errMoved = errors.New("the file is no longer there")

// lock creates a file if needed, locks it, and checks that it is still at path.
func lock(path string, by func(*os.File) error) (*os.File, error) {
	file, err := owner.OpenFile(path, os.O_CREATE|os.O_RDWR|syscall.O_NOFOLLOW, 0o600)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, errMoved // its directory is gone
	}
	if err != nil {
		return nil, err
	}
	err = by(file)
	var mine os.FileInfo
	if err == nil {
		mine, err = file.Stat()
	}
	if err == nil {
		err = datadir.LeadsTo(path, mine)
	}
	switch {
	case errors.Is(err, syscall.EWOULDBLOCK):
		err = ErrBusy
	case errors.As(err, new(*datadir.AlteredError)), errors.Is(err, syscall.ESTALE): // the last holder, maybe on another host, has removed the file
		err = errMoved
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// A file that root's command creates gets the owner of its directory, or else the server could not open it. This file is about new
// directories whose parent belongs to root.

// lockWALDir is lockDestDir for a --wal-dir. If root's command creates the directory, it gets the owner of the data directory.
func lockWALDir(dir, dataDir string) (*destDir, error) {
	if _, err := os.Lstat(dir); !owner.InCommand() || !errors.Is(err, fs.ErrNotExist) {
		return lockDestDir(dir)
	}
	unowned := disk.MkdirAllSyncedLike(dir, dataDir)
	p, err := lockDestDir(dir)
	if err != nil {
		return nil, err
	}
	p.made = true
	if unowned != nil {
		owner.Warn(fmt.Sprintf("%s could not get the owner of %s: %v. Give it to the server's user before the start", dir, dataDir, unowned))
	}
	return p, nil
}

// warnIfLeftToRoot warns if the new data directory is root's, while a store beside it is another user's. The old data were probably moved
// there. That is only a guess, so it must not decide who can read the new data.
func (p *destDir) warnIfLeftToRoot() {
	if !owner.InCommand() || !p.made || userOf(p.dir) != 0 {
		return
	}
	parent := filepath.Dir(p.dir)
	siblings, _ := os.ReadDir(parent) // without them there is nothing to guess from
	for _, s := range siblings {
		old := filepath.Join(parent, s.Name())
		if !s.IsDir() {
			continue
		}
		if uid := userOf(datadir.Database.In(old)); uid != 0 {
			owner.Warn(fmt.Sprintf("the new directory %s belongs to root, but the store in %s belongs to the user %s. If the server runs as "+
				"%[3]s, give the new directory to that user before the start: chown -R %[3]s %[1]s", p.dir, old, owner.Name(uid)))
			return
		}
	}
}

// userOf returns the owner of a file, or root if the file is missing.
func userOf(path string) uint32 {
	info, err := os.Lstat(path)
	if err != nil {
		return 0
	}
	return info.Sys().(*syscall.Stat_t).Uid
}
