package simshare

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/destination"
)

// Folder is a direct view of a part of the share, without faults. It implements destination.Target, and shares no code with package backup.
type Folder struct {
	destination.Target // for the methods that the checks do not call

	share *Share
	name  string
}

// Objects returns a folder below Path, or that path itself for "".
func (s *Share) Objects(folder string) *Folder { return &Folder{share: s, name: folder} }

func (f *Folder) String() string { return "the share's " + path.Join(top, f.name) + "/" }

func (f *Folder) path(name string) string {
	return filepath.Join(f.share.present().Dir(), top, f.name, name)
}

// isUnfinished reports whether a file or a folder is still being written, or was left by a crash.
func isUnfinished(name string) bool {
	return strings.HasPrefix(path.Base(name), ".") || strings.HasSuffix(name, ".part")
}

// ScanObjects visits each whole file whose name begins with prefix, in order. A file that is removed meanwhile is left out.
func (f *Folder) ScanObjects(_ context.Context, prefix string, begin func() destination.Visitor) error {
	visit := begin()
	sizes := map[string]int64{}
	var names []string
	err := fs.WalkDir(os.DirFS(f.path("")), ".", func(name string, e fs.DirEntry, err error) error {
		var info fs.FileInfo
		if err == nil {
			info, err = e.Info()
		}
		switch {
		case errors.Is(err, fs.ErrNotExist), name == ".":
			return nil
		case err != nil:
			return err
		case isUnfinished(name) && e.IsDir():
			return fs.SkipDir
		case !isUnfinished(name) && !e.IsDir() && strings.HasPrefix(name, prefix):
			names, sizes[name] = append(names, name), info.Size()
		}
		return nil
	})
	slices.Sort(names)
	for _, name := range names {
		visit(name, sizes[name])
	}
	return err
}

// List shows no snapshots. The checks read the continuous backup through a Folder, and a newer snapshot must not stop them.
func (f *Folder) List(context.Context) ([]destination.Snapshot, error) { return nil, nil }

// ReadObject returns a part of a file.
func (f *Folder) ReadObject(_ context.Context, name string, offset, length int64) ([]byte, error) {
	data, err := os.ReadFile(f.path(name))
	rest := data[min(offset, int64(len(data))):]
	return rest[:min(length, int64(len(rest)))], err
}

// PutObject is refused, because only servers write to the share.
func (f *Folder) PutObject(context.Context, string, []byte) error { return errors.ErrUnsupported }

// RemoveObject removes a file for good, if it exists.
func (f *Folder) RemoveObject(_ context.Context, name string) error {
	file := f.path(name)
	info, err := os.Stat(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	f.share.noteRemoval(path.Join(f.name, name), info.Size())
	if err := os.RemoveAll(file); err != nil {
		return err
	}
	return disk.SyncDirectory(filepath.Dir(file))
}

// Removed returns the sizes of all whole files that the folder has had and that are gone, by name.
func (f *Folder) Removed() map[string]int64 {
	root := f.share.Objects("").path("")
	f.share.mu.Lock()
	defer f.share.mu.Unlock()
	sizes := map[string]int64{}
	for full, size := range f.share.removed {
		_, err := os.Stat(filepath.Join(root, full))
		if name, ok := strings.CutPrefix(full, f.name+"/"); ok && err != nil && !isUnfinished(name) {
			sizes[name] = size
		}
	}
	return sizes
}

// WriteBack makes the names in the folder durable, as the file server does some time after a writer has failed to ask for it.
// It leaves the contents of the files as they are.
func (f *Folder) WriteBack() error {
	return filepath.WalkDir(f.path(""), func(name string, e fs.DirEntry, err error) error {
		if err == nil && e.IsDir() {
			err = disk.SyncDirectory(name)
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	})
}
