package backup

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

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/base/wait"
)

const (
	// chunk is how much is read or written between two reports of progress.
	chunk = 256 << 10
	// leftoverAge is the age at which the file of an interrupted PutObject counts as abandoned.
	leftoverAge = time.Hour
)

// Beside returns a Dir like d that leaves room for a server's live data in these directories. If one of them is on the same
// file system as d, PutObject fails with ErrNoRoom rather than leave less than 256 MiB free.
func (d *Dir) Beside(stores ...string) *Dir {
	beside := newDir(d.path)
	beside.puts, beside.objects.stores = d.puts, stores
	return beside
}

// dirObjects is what a Dir needs for objects.
type dirObjects struct {
	running calls
	stores  []string // see Beside
	// folders is locked while folders are made or removed, until a new folder is durable and has a file.
	folders wait.Mutex
}

func (d *Dir) file(name string) string { return filepath.Join(d.path, filepath.FromSlash(name)) }

// PutObject stores data under a name, which may have slashes. The object appears only when it is complete and durable.
// PutObject creates the directory and its folders, but not its parent.
func (d *Dir) PutObject(ctx context.Context, name string, data []byte) error {
	_, err := guarded(ctx, d.objects.running, func(ctx context.Context, p *watchdog) (any, error) {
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

func (d *Dir) put(ctx context.Context, name string, data []byte, p *watchdog) error {
	if !hasEntries(d.file(path.Dir(name))) {
		if err := syncdir.Mkdir(d.path); err != nil {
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
	p.beat()
	return errors.Join(f.Close(), syncdir.Sync(d.file(path.Dir(name))))
}

// createPart creates an object's folders, and a locked file in which the object is written.
func (d *Dir) createPart(name string) (*os.File, error) {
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
func (d *Dir) makeFolder(folder string) error {
	for i, c := range folder + "/" {
		if c != '/' || folder == "." {
			continue
		}
		if err := owner.Mkdir(d.file(folder[:i]), 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
	}
	return syncdir.Path(d.file(folder))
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

func writeSynced(ctx context.Context, f *os.File, data []byte, p *watchdog) error {
	for part := range slices.Chunk(data, chunk) {
		if err := ctx.Err(); err != nil {
			return err
		}
		if _, err := f.Write(part); err != nil {
			return err
		}
		p.beat()
	}
	p.allow(int64(len(data)))
	if err := disk.SyncFile(f); err != nil {
		return err
	}
	return ctx.Err()
}

// ReadObject returns length bytes of an object from offset on, or fewer if the object ends. The error for a missing object is
// fs.ErrNotExist.
func (d *Dir) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	data, err := guarded(ctx, d.objects.running, func(ctx context.Context, p *watchdog) ([]byte, error) {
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
			p.beat()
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
func (d *Dir) ScanObjects(ctx context.Context, prefix string, begin func() Visitor) error {
	found, err := guarded(ctx, d.objects.running, func(ctx context.Context, p *watchdog) (listing, error) {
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

// walk is one listing of a Dir's objects.
type walk struct {
	*Dir
	prefix   string
	watchdog *watchdog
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
		w.watchdog.beat()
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
func (d *Dir) removeLeftover(name string) {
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
		return fmt.Errorf("%s is a link to %s, which is missing: mount or create it", w.file(name), to)
	}
	if name == "." {
		return errors.New("the directory was removed during the listing")
	}
	return nil
}

// RemoveObject removes an object durably, and the folders that become empty. A missing object is not an error.
func (d *Dir) RemoveObject(ctx context.Context, name string) error {
	_, err := guarded(ctx, d.objects.running, func(context.Context, *watchdog) (any, error) {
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
func (d *Dir) prune(folder string) {
	d.objects.folders.Lock()
	defer d.objects.folders.Unlock()
	for ; folder != "."; folder = path.Dir(folder) {
		if err := syscall.Rmdir(d.file(folder)); ignoreMissing(err) != nil {
			return // usually the folder is not empty
		}
	}
}
