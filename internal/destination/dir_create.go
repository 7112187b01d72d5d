package destination

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
)

// This file has the objects of a Directory that are created only once. They are the records of a witness, usually on a share.
//
// An object is written and synced under a random name. A hard link then gives it its own name, which the file server refuses if that
// name is taken. Without hard links, the object is a folder with the one file innerFile, and is renamed into place. No server renames
// onto a folder that has a file. O_EXCL would not do: after a crash the name could be taken by an empty file.
//
// The members may run as different users. So the root directory alone decides who has access: new folders get its group and its
// permissions, whatever the umask is, and files are readable for all who reach them.

const (
	innerFile = "record"
	// draftPrefix begins the name of an unfinished object. A crash may leave one behind, which does no harm.
	draftPrefix = ".new-"
	// fuseMagic is the type that statfs reports for FUSE on Linux.
	fuseMagic = 0x65735546
)

// MakeShared creates the directory if it is missing, with the group and the permissions of its parent. The parent must exist.
func (d *Directory) MakeShared() error {
	if _, err := d.access(); err == nil || errors.As(err, new(*NotMountedError)) {
		return err
	}
	parent, err := accessOf(filepath.Dir(filepath.Clean(d.path)))
	if err != nil {
		return err
	}
	if parent.mode&fs.ModeSticky != 0 {
		parent.mode &^= 0o002 // the users of a directory such as /tmp do not trust each other
	}
	if err := parent.mkdir(d.path); err != nil {
		return withoutVerdict(err)
	}
	_, err = accessOf(d.path)
	return err
}

// CreateObject implements Target. Unlike PutObject it never creates the directory: a missing one may be a share that is not mounted,
// and each machine would then have a witness of its own.
func (d *Directory) CreateObject(ctx context.Context, name string, data []byte) error {
	return objectError("create", d, name, d.create(ctx, name, data))
}

func (d *Directory) create(ctx context.Context, name string, data []byte) error {
	folders, file, err := d.locate(name)
	if err != nil {
		return err
	}
	root, err := d.access()
	if err != nil {
		return err
	}
	for _, folder := range folders {
		if err := root.mkdir(folder); err != nil {
			return withoutVerdict(err)
		}
	}
	draft := filepath.Join(filepath.Dir(file), draftPrefix+rand.Text())
	defer disk.RemoveFile(draft)
	if err := writeDraft(draft, data); err != nil {
		return withoutVerdict(err)
	}
	if err := ctx.Err(); err != nil {
		return err // a late record would use up a pact for nothing
	}
	// NFS may send the link twice, and report that the name is taken. The contract of CreateObject allows that. Inode numbers could tell, but some shares
	// invent them.
	err = disk.LinkFile(draft, file)
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, fs.ErrPermission) {
		err = renameAsFolder(draft, file, root)
	}
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return withoutVerdict(err)
	}
	// Sync a taken name too: its creator may have died before it did so.
	if err := disk.SyncDirectory(filepath.Dir(file)); err != nil {
		return withoutVerdict(err)
	}
	if err != nil {
		return fs.ErrExist
	}
	return nil
}

func writeDraft(path string, data []byte) error {
	f, err := owner.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return err
	}
	if info, err := f.Stat(); err == nil && info.Mode()&0o044 != 0o044 {
		_ = f.Chmod(0o644) // some shares have no modes
	}
	if _, err = f.Write(data); err == nil {
		err = disk.SyncFile(f)
	}
	return errors.Join(err, f.Close())
}

// renameAsFolder gives a draft its name on a file system without hard links.
func renameAsFolder(draft, file string, root access) error {
	var volume syscall.Statfs_t
	if err := syscall.Statfs(draft, &volume); err != nil {
		return err
	}
	if volume.Type == fuseMagic { // it may be a bucket, where a rename is a check and a copy
		return fmt.Errorf("%w: a FUSE mount without hard links may let two machines create the same file. Use NFS, SMB or s3://", errors.ErrUnsupported)
	}
	folder := draft + ".d"
	err := root.mkdir(folder)
	if err == nil {
		err = disk.RenameFile(draft, filepath.Join(folder, innerFile))
	}
	if err == nil {
		err = disk.SyncDirectory(folder)
	}
	if err != nil {
		_ = os.RemoveAll(folder)
		return withoutVerdict(err)
	}
	if err = disk.RenameFile(folder, file); err == nil {
		return nil
	}
	// The rename may have taken effect, while this machine's cache still has the old name. Only a second rename proves otherwise.
	if unused := draft + ".unused"; os.Rename(folder, unused) == nil {
		_ = os.RemoveAll(unused)
	}
	if _, missing := os.Lstat(file); missing == nil {
		return fs.ErrExist // servers report a taken name in many ways
	}
	if errors.Is(err, syscall.EPERM) || errors.Is(err, syscall.EXDEV) {
		return fmt.Errorf("%w: the file system can neither link a file nor rename a folder: %w", errors.ErrUnsupported, err)
	}
	return err
}

// ReadSmallObject implements Target.
func (d *Directory) ReadSmallObject(_ context.Context, name string, limit int64) ([]byte, error) {
	data, err := d.readCreated(name, limit)
	return data, objectError("read", d, name, err)
}

func (d *Directory) readCreated(name string, limit int64) ([]byte, error) {
	folders, file, err := d.locate(name)
	if err != nil {
		return nil, err
	}
	if err := disk.BeforeRead(file); err != nil {
		return nil, err
	}
	info, err := os.Stat(file)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ESTALE) {
		// NFS remembers a missing name until it sees that the folder has changed. Opening a folder makes it ask the server.
		for _, folder := range append([]string{d.path}, folders...) {
			if f, err := os.Open(folder); err == nil {
				f.Close()
			}
		}
		info, err = os.Stat(file)
	}
	if err != nil {
		if _, err := d.access(); err != nil {
			return nil, err
		}
		return nil, err
	}
	// The caller will rely on the object, whose creator may not have synced it yet.
	if err := disk.SyncDirectory(filepath.Dir(file)); err != nil {
		return nil, withoutVerdict(err)
	}
	if info.IsDir() {
		file = filepath.Join(file, innerFile)
	}
	data, err := readSmallFile(file, limit)
	return data, withoutVerdict(err)
}

// ListCreated returns the entries of the wanted subfolders of a folder, as SUBFOLDER/NAME. It differs from ScanObjects in three ways:
// a missing directory is an error, an object may be a folder, and it opens no other subfolder. A NAS adds folders of its own, which
// may be unreadable.
func (d *Directory) ListCreated(folder string, wanted func(subfolder string) bool) ([]string, error) {
	names, err := d.listCreated(d.file(folder), wanted)
	return names, objectError("list", d, folder, err)
}

func (d *Directory) listCreated(folder string, wanted func(string) bool) (names []string, _ error) {
	if err := disk.BeforeRead(folder); err != nil {
		return nil, err
	}
	subfolders, err := os.ReadDir(folder)
	if errors.Is(err, fs.ErrNotExist) {
		_, err = d.access()
	}
	for _, sub := range subfolders {
		if !wanted(sub.Name()) {
			continue
		}
		objects, err := os.ReadDir(filepath.Join(folder, sub.Name()))
		if err != nil {
			return nil, err
		}
		for _, object := range objects {
			names = append(names, sub.Name()+"/"+object.Name())
		}
	}
	return names, err
}

func readSmallFile(path string, limit int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, limit+1))
	if int64(len(data)) > limit {
		return nil, fmt.Errorf("the file has more than %d bytes", limit)
	}
	return data, err
}

// locate returns the path of an object, and the folders between the root and it, from the top down.
func (d *Directory) locate(name string) (folders []string, file string, _ error) {
	if !fs.ValidPath(name) || name == "." {
		return nil, "", fs.ErrInvalid
	}
	for i, c := range name {
		if c == '/' {
			folders = append(folders, filepath.Join(d.path, name[:i]))
		}
	}
	return folders, filepath.Join(d.path, name), nil
}

// withoutVerdict keeps the error of another step from saying that the object exists, or is missing.
func withoutVerdict(err error) error {
	if errors.Is(err, fs.ErrExist) || errors.Is(err, fs.ErrNotExist) {
		return errors.New(err.Error())
	}
	return err
}

// access says who may use a directory.
type access struct {
	mode  fs.FileMode
	group int
}

// missingError is the path of a directory that must exist.
type missingError string

func (e missingError) Error() string {
	return "the directory " + string(e) + " is missing, or its disk or share is not mounted"
}

func (missingError) Unwrap() error { return ErrNoDirectory }

// access is accessOf for d itself, unless its share is not mounted.
func (d *Directory) access() (access, error) {
	if err := d.CheckMount(); err != nil {
		return access{}, err
	}
	return accessOf(d.path)
}

// accessOf examines a directory that must exist. Its error is never fs.ErrNotExist.
func accessOf(dir string) (access, error) {
	info, err := os.Stat(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return access{}, missingError(dir)
	case err != nil:
		return access{}, err
	case !info.IsDir():
		return access{}, fmt.Errorf("%s is %w", dir, syscall.ENOTDIR)
	}
	return access{mode: info.Mode() &^ fs.ModeDir, group: int(info.Sys().(*syscall.Stat_t).Gid)}, nil
}

// mkdir creates a durable directory with this access. It also finishes one that exists, because its creator may have died.
func (a access) mkdir(dir string) error {
	mode := a.mode | 0o700
	if err := owner.Mkdir(dir, mode.Perm()); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	// Open the directory, so that the changes follow no link. They fail for another user's directory, and on shares without owners.
	if f, err := os.OpenFile(dir, os.O_RDONLY|syscall.O_DIRECTORY|syscall.O_NOFOLLOW, 0); err == nil {
		defer f.Close()
		has, err := accessOf(dir)
		if err != nil {
			return err
		}
		if has.group != a.group {
			_ = f.Chown(-1, a.group)
		}
		// A needless chmod could drop an inherited ACL. Under systemd's RestrictSUIDSGID no call may name the setgid bit.
		if has.mode&mode != mode && f.Chmod(has.mode|mode) != nil {
			_ = f.Chmod((has.mode | mode).Perm())
		}
	}
	return disk.SyncDirectory(filepath.Dir(dir))
}
