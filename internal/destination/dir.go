package destination

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// Directory is a directory of backups.
type Directory struct {
	path    string
	puts    bool // true if the Directory is for writing; a missing directory is then created
	objects *dirObjects
	mount   *mountGuard
	owner   *int // see GiveFilesTo
}

func newDir(path string) *Directory {
	return &Directory{path: path, objects: &dirObjects{running: make(calls, maxCalls)}, mount: new(mountGuard)}
}

// NewReadDir returns a Directory for reading existing backups.
func NewReadDir(path string) *Directory { return newDir(path) }

const (
	// partSuffix marks an incomplete file.
	partSuffix = ".part"
	// probePrefix marks the temporary files that test whether the directory is writable.
	probePrefix = "." + namePrefix
	// probeMaxAge is the age at which a probe file counts as abandoned.
	probeMaxAge = time.Hour
)

// NewWriteDir returns a Directory for writing. It does no I/O, because the file system may hang.
// The directory is created and checked later, by List and Put.
func NewWriteDir(path string) *Directory {
	d := newDir(path)
	d.puts, d.mount.strict = true, true
	return d
}

// ReadOnly returns a Directory like d whose listings write nothing there.
func (d *Directory) ReadOnly() *Directory {
	reader := d.Beside(d.objects.stores...)
	reader.puts = false
	return reader
}

// GiveFilesTo makes a user the owner of each new file. A server could not read a backup that root has added to its directory.
// Call it before the first use of d.
func (d *Directory) GiveFilesTo(uid int) { d.owner = &uid }

func (d *Directory) createTemp(dir, pattern string) (*os.File, error) {
	f, err := owner.CreateTemp(dir, pattern)
	if err == nil && d.owner != nil {
		_ = f.Chown(*d.owner, -1) // a share may have no owners; the server reports a file that it cannot read
	}
	return f, err
}

// OpenDir creates the directory and checks that it is writable.
// OpenDir does not create parent directories, because a missing parent may mean that a disk is not mounted.
func OpenDir(path string) (*Directory, error) {
	d := NewWriteDir(path)
	return d, d.ready()
}

// ready checks the mount. If d is for writing, it also creates the directory and checks that it is writable.
func (d *Directory) ready() error {
	if err := d.CheckMount(); err != nil || !d.puts {
		return err
	}
	if err := disk.MkdirSynced(d.path); err != nil {
		return fmt.Errorf("backup: the directory does not exist and cannot be created: %w", err)
	}
	probe, err := owner.CreateTemp(d.path, probePrefix+"*"+partSuffix)
	if err == nil {
		err = errors.Join(probe.Close(), os.Remove(probe.Name()))
	}
	if err != nil {
		return fmt.Errorf("backup: the directory cannot be written to: %w", err)
	}
	return nil
}

// String implements Target.
func (d *Directory) String() string { return filepath.Clean(d.path) + string(filepath.Separator) }

// Put implements Target. It locks the file while writing, so that Sweep does not mistake the file for the leftover of a crash.
func (d *Directory) Put(ctx context.Context, b Snapshot, r io.Reader) (err error) {
	if err := d.ready(); err != nil {
		return err
	}
	if err := Room(Need{d.path, b.Size}); err != nil {
		return err
	}
	f, err := d.createTemp(d.path, b.Name()+".*"+partSuffix)
	if err != nil {
		return err
	}
	defer func() {
		if f != nil {
			err = errors.Join(err, f.Close(), disk.RemoveFile(f.Name()))
		}
	}()
	// Ignore the error: some file systems do not support locks. The file is still safe there: Sweep removes only files that it can lock.
	_ = syscall.Flock(int(f.Fd()), syscall.LOCK_EX)
	n, err := io.Copy(f, &contextReader{ctx, r})
	if err != nil {
		return err
	}
	if n != b.Size {
		return fmt.Errorf("%w: after %d bytes of %d", ErrShort, n, b.Size)
	}
	if err := disk.SyncFile(f); err != nil {
		return err
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := disk.RenameFile(f.Name(), filepath.Join(d.path, b.Name())); err != nil {
		return err
	}
	whole := f
	f = nil
	return errors.Join(whole.Close(), disk.SyncDirectory(d.path))
}

// Open implements Target. It asks the kernel to drop cached pages, so that reads come from the disk.
func (d *Directory) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	f, err := d.open(filepath.Join(d.path, name))
	if err != nil {
		return nil, err
	}
	_ = unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
	return readCloser{&contextReader{ctx, f}, f}, nil
}

// List implements Target.
func (d *Directory) List(ctx context.Context) ([]Snapshot, error) {
	if d.puts {
		return d.list() // Runner and MakeWatched have watchdogs of their own
	}
	return guarded(ctx, d.objects.running, func(context.Context, *Watchdog) ([]Snapshot, error) { return d.list() })
}

func (d *Directory) list() ([]Snapshot, error) {
	found, err := d.listNames(context.Background())
	return found.backups(), err
}

func (d *Directory) listNames(context.Context) (listing, error) {
	if err := d.ready(); err != nil {
		return nil, err
	}
	entries, err := d.readDir(d.path)
	if err != nil {
		return nil, err
	}
	found := listing{}
	for _, e := range entries {
		if !strings.HasPrefix(e.Name(), namePrefix) || !e.Type().IsRegular() {
			continue
		}
		info, err := e.Info()
		if err = d.unlessUnmounted(err); errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return nil, err
		}
		found[e.Name()] = info.Size()
	}
	if err := d.syncListed(d.path); err != nil {
		return nil, err
	}
	return found, nil
}

// syncListed syncs a folder that a writer has listed. An upload that has ended after its rename leaves a file that a power cut could take
// back. Only an I/O error counts: a file system that is full or refuses writes must still be listed, for a restore or a removal.
func (d *Directory) syncListed(folder string) error {
	if !d.puts {
		return nil
	}
	if err := disk.SyncDirectory(folder); errors.Is(err, syscall.EIO) {
		return err
	}
	return nil
}

// Remove implements Target.
func (d *Directory) Remove(_ context.Context, name string) error { return d.remove(name) }

// remove removes a file for good. Callers remove in an order that keeps the rest usable, and a power cut must not undo only some steps.
func (d *Directory) remove(name string) error {
	if err := ignoreMissing(d.unlessUnmounted(disk.RemoveFile(d.file(name)))); err != nil {
		return err
	}
	// A missing file or folder is synced too, because an earlier call may have failed after its removal.
	for folder := path.Dir(name); ; folder = path.Dir(folder) {
		if err := d.unlessUnmounted(disk.SyncDirectory(d.file(folder))); !errors.Is(err, fs.ErrNotExist) || folder == path.Dir(folder) {
			return ignoreMissing(err)
		}
	}
}

// open is like os.Open, for a file in the directory.
func (d *Directory) open(path string) (*os.File, error) {
	if err := disk.BeforeRead(path); err != nil {
		return nil, err
	}
	f, err := os.Open(path)
	return f, d.unlessUnmounted(err)
}

// readDir is like os.ReadDir, for the directory or one of its folders.
func (d *Directory) readDir(path string) ([]os.DirEntry, error) {
	if err := disk.BeforeRead(path); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(path)
	return entries, d.unlessUnmounted(err)
}

// unlessUnmounted returns err, but not fs.ErrNotExist while the directory's mount or parent is missing. That error would say that a backup
// is gone, although only its disk may be.
func (d *Directory) unlessUnmounted(err error) error {
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := d.CheckMount(); err != nil {
		return err
	}
	if _, err := accessOf(filepath.Dir(filepath.Clean(d.path))); err != nil {
		return err
	}
	return err
}

// ignoreMissing returns err, or nil if err says that a file does not exist.
func ignoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// Sweep implements Target. It skips files that a writer has locked. It also removes abandoned probe files.
func (d *Directory) Sweep(_ context.Context, cluster uint64) error {
	entries, err := d.readDir(d.path)
	if err != nil {
		return err
	}
	var errs []error
	for _, e := range entries {
		path := filepath.Join(d.path, e.Name())
		switch {
		case !strings.HasSuffix(e.Name(), partSuffix) || !e.Type().IsRegular():
		case strings.HasPrefix(e.Name(), clusterPrefix(cluster)+"-"):
			errs = append(errs, removeUnlocked(path, tryLock))
		case strings.HasPrefix(e.Name(), probePrefix):
			errs = append(errs, removeProbe(path))
		}
	}
	return errors.Join(errs...)
}

// removeProbe removes a file if it is empty and older than probeMaxAge.
func removeProbe(path string) error {
	info, err := os.Lstat(path)
	if err == nil && info.Size() == 0 && time.Since(info.ModTime()) > probeMaxAge {
		err = os.Remove(path)
	}
	return ignoreMissing(err)
}

// tryLock locks a file. It fails with EWOULDBLOCK if another process holds the lock.
func tryLock(f *os.File) error { return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) }

// removeUnlocked removes a file unless it is locked. The file is opened for writing, as NFS requires for an exclusive lock.
func removeUnlocked(path string, lock func(*os.File) error) error {
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return ignoreMissing(err)
	}
	defer f.Close()
	switch err := lock(f); {
	case errors.Is(err, syscall.EWOULDBLOCK):
		return nil
	case err != nil:
		return &fs.PathError{Op: "lock, to see whether it is being written,", Path: path, Err: err}
	}
	// A missing file is not an error: the writer may have finished and renamed it in the meantime.
	return ignoreMissing(os.Remove(path))
}

// contextReader fails once its context has ended.
type contextReader struct {
	ctx  context.Context
	from io.Reader
}

func (i *contextReader) Read(b []byte) (int, error) {
	if err := i.ctx.Err(); err != nil {
		return 0, err
	}
	return i.from.Read(b)
}

const (
	// chunk is how much is read or written between two reports of progress.
	chunk = 256 << 10
	// leftoverAge is the age at which the file of an interrupted PutObject counts as abandoned.
	leftoverAge = time.Hour
)

// Beside returns a Directory like d that leaves room for a server's live data in these directories. If one of them is on the same
// file system as d, PutObject fails with ErrNoRoom rather than leave less than 256 MiB free.
func (d *Directory) Beside(stores ...string) *Directory {
	beside := newDir(d.path)
	beside.puts, beside.mount, beside.objects.stores = d.puts, d.mount, stores
	return beside
}

// dirObjects is what a Directory needs for objects.
type dirObjects struct {
	running calls
	stores  []string // see Beside
	// folders is locked while folders are made or removed, until a new folder is durable and has a file.
	folders wait.Mutex
}

func (d *Directory) file(name string) string { return filepath.Join(d.path, filepath.FromSlash(name)) }

// PutObject stores data under a name, which may have slashes. The object appears only when it is complete and durable.
// PutObject creates the directory and its folders, but not its parent.
func (d *Directory) PutObject(ctx context.Context, name string, data []byte) error {
	_, err := guarded(ctx, d.objects.running, func(ctx context.Context, p *Watchdog) (any, error) {
		if err := checkName(name); err != nil {
			return nil, err
		}
		err := d.put(ctx, name, data, p)
		if err != nil {
			d.prune(path.Dir(name))
		}
		if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
			err = fmt.Errorf("%w: %w", ErrNoRoom, err)
		}
		if errors.Is(err, ErrNoRoom) {
			err = fmt.Errorf("%w. Free some space, or shorten the setting backup-keep-for", err)
		}
		return nil, err
	})
	return objectError("write", d, name, err)
}

func (d *Directory) put(ctx context.Context, name string, data []byte, p *Watchdog) error {
	if !hasEntries(d.file(path.Dir(name))) {
		if err := d.CheckMount(); err != nil {
			return err
		}
		if err := disk.MkdirSynced(d.path); err != nil {
			return fmt.Errorf("the directory does not exist and cannot be created: %w", err)
		}
	}
	if err := roomBeside(Need{d.path, int64(len(data))}, d.objects.stores, volumeOf); err != nil {
		return err
	}
	f, err := d.createPart(name)
	// Another process may remove a new folder while it is empty.
	for try := 1; errors.Is(err, fs.ErrNotExist) && try < tries; try++ {
		f, err = d.createPart(name)
	}
	if err != nil {
		return err
	}
	err = writeSynced(ctx, f, data, p)
	if err == nil {
		err = disk.RenameFile(f.Name(), d.file(name))
	}
	if err != nil {
		return errors.Join(err, f.Close(), ignoreMissing(disk.RemoveFile(f.Name())))
	}
	p.Beat()
	return errors.Join(f.Close(), disk.SyncDirectory(d.file(path.Dir(name))))
}

// createPart creates an object's folders, and a locked file in which the object is written.
func (d *Directory) createPart(name string) (*os.File, error) {
	d.objects.folders.Lock()
	defer d.objects.folders.Unlock()
	folder := d.file(path.Dir(name))
	if !hasEntries(folder) {
		if err := d.makeFolder(path.Dir(name)); err != nil {
			return nil, err
		}
	}
	f, err := d.createTemp(folder, objectPrefix+"*"+partSuffix)
	if err == nil {
		_ = tryLock(f) // some file systems have no locks
	}
	return f, err
}

// makeFolder creates a durable folder, and those above it inside the directory. It never creates the directory or its parent: a share may
// just have been unmounted, and all later backups would then go to the disk below it.
func (d *Directory) makeFolder(folder string) error {
	for i, c := range folder + "/" {
		if c != '/' || folder == "." {
			continue
		}
		if err := owner.Mkdir(d.file(folder[:i]), 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
	}
	return disk.SyncPath(d.file(folder))
}

// hasEntries reports whether a folder exists and is not empty. A folder gets its first file only when its path is durable. So an upload
// need not sync the path of such a folder again.
func hasEntries(folder string) bool {
	f, err := os.OpenFile(folder, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return false
	}
	defer f.Close()
	_, err = f.Readdirnames(1)
	return err == nil
}

// objectPrefix begins the name of an object's file while it is written.
const objectPrefix = ".object-"

func writeSynced(ctx context.Context, f *os.File, data []byte, p *Watchdog) error {
	for part := range slices.Chunk(data, chunk) {
		if err := ctx.Err(); err != nil {
			return err
		}
		if _, err := f.Write(part); err != nil {
			return err
		}
		p.Beat()
	}
	p.allow(int64(len(data)))
	if err := disk.SyncFile(f); err != nil {
		return err
	}
	return ctx.Err()
}

// ReadObject returns length bytes of an object from offset on, or fewer if the object ends. The error for a missing object is
// fs.ErrNotExist.
func (d *Directory) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	data, err := guarded(ctx, d.objects.running, func(ctx context.Context, p *Watchdog) ([]byte, error) {
		if err := checkRange(name, offset, length); err != nil {
			return nil, err
		}
		f, err := d.open(d.file(name))
		if err != nil {
			return nil, err
		}
		defer f.Close()
		info, err := f.Stat()
		if err != nil {
			return nil, err
		}
		data := make([]byte, max(0, min(length, info.Size()-offset)))
		from := &contextReader{ctx, io.NewSectionReader(f, offset, int64(len(data)))}
		for part := range slices.Chunk(data, chunk) {
			if _, err := io.ReadFull(from, part); err != nil {
				return nil, err
			}
			p.Beat()
		}
		return data, nil
	})
	return data, objectError("read", d, name, err)
}

// ScanObjects implements Target. It reads all names first, and passes them on in order.
// A missing directory is empty. A missing parent is an error, because a disk may not be mounted.
//
// ScanObjects creates nothing. If d is for writing, it syncs the folders of the objects, and removes what an interrupted PutObject
// left more than an hour ago.
func (d *Directory) ScanObjects(ctx context.Context, prefix string, begin func() Visitor) error {
	found, err := guarded(ctx, d.objects.running, func(ctx context.Context, p *Watchdog) (listing, error) {
		if err := d.CheckMount(); err != nil {
			return nil, err
		}
		if _, err := os.Lstat(filepath.Clean(d.path)); errors.Is(err, fs.ErrNotExist) {
			return nil, ignoreMissing(d.unlessUnmounted(err))
		}
		w := walk{d, prefix, p, listing{}}
		return w.found, w.folder(ctx, ".")
	})
	if err == nil {
		visit := begin()
		found.each(func(name string, size int64) { visit(name, size) })
	}
	return objectError("list", d, prefix, err)
}

// walk is one listing of a Directory's objects.
type walk struct {
	*Directory
	prefix   string
	watchdog *Watchdog
	found    listing
}

func (w walk) folder(ctx context.Context, folder string) error {
	entries, err := w.readDir(w.file(folder))
	if err != nil {
		return w.unlessRemoved(folder, err)
	}
	hasObjects := false
	for _, e := range entries {
		if err := ctx.Err(); err != nil {
			return err
		}
		w.watchdog.Beat()
		name := path.Join(folder, e.Name())
		wanted, above := strings.HasPrefix(name, w.prefix), strings.HasPrefix(w.prefix, name+"/")
		if !wanted && !above {
			continue
		}
		info, err := os.Stat(w.file(name))
		switch {
		case err != nil:
			err = w.unlessRemoved(name, err)
		case info.IsDir(), above: // a file in the place of the prefix's folder is an error
			err = w.folder(ctx, name)
		case strings.HasPrefix(e.Name(), objectPrefix) && strings.HasSuffix(name, partSuffix):
			if abandoned := time.Since(info.ModTime()) > leftoverAge; abandoned && w.puts {
				w.removeLeftover(name)
			}
		case info.Mode().IsRegular():
			w.found[name], hasObjects = info.Size(), true
		}
		if err != nil {
			return err
		}
	}
	if hasObjects {
		return w.syncListed(w.file(folder))
	}
	return nil
}

// removeLeftover removes the file of an interrupted PutObject, unless its writer still holds the lock. After an error the next listing
// tries again.
func (d *Directory) removeLeftover(name string) {
	if err := removeUnlocked(d.file(name), tryLock); err == nil {
		d.prune(path.Dir(name))
	}
}

// unlessRemoved returns nil if err says that a file was removed during the listing. A symbolic link to nowhere is an error.
func (w walk) unlessRemoved(name string, err error) error {
	if err = w.unlessUnmounted(err); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if to, err := os.Readlink(w.file(name)); err == nil {
		return fmt.Errorf("%s is a link to %s, which is missing", w.file(name), to)
	}
	if name == "." {
		return errors.New("the directory was removed during the listing")
	}
	return nil
}

// RemoveObject removes an object durably, and the folders that become empty. A missing object is not an error.
func (d *Directory) RemoveObject(ctx context.Context, name string) error {
	_, err := guarded(ctx, d.objects.running, func(context.Context, *Watchdog) (any, error) {
		if err := checkName(name); err != nil {
			return nil, err
		}
		err := d.remove(name)
		d.prune(path.Dir(name))
		return nil, err
	})
	return objectError("remove", d, name, err)
}

// prune removes a folder and those above it, as far as they are empty. The directory itself stays.
func (d *Directory) prune(folder string) {
	d.objects.folders.Lock()
	defer d.objects.folders.Unlock()
	for ; folder != "."; folder = path.Dir(folder) {
		if err := syscall.Rmdir(d.file(folder)); ignoreMissing(err) != nil {
			return // usually the folder is not empty
		}
	}
}
