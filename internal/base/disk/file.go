package disk

import (
	"io/fs"
	"os"

	"github.com/keelson-io/keelson/internal/base/owner"
)

// A File is an open file whose device sees each change. Its methods are like those of os.File.
type File struct {
	file   *os.File
	device Device // nil on a real disk
}

// OpenFile is like os.OpenFile.
func OpenFile(path string, flag int, perm fs.FileMode) (*File, error) {
	var f *os.File
	open := func() (err error) {
		f, err = owner.OpenFile(path, flag, perm)
		return err
	}
	var err error
	if flag&(os.O_CREATE|os.O_TRUNC) == 0 {
		err = open()
	} else {
		err = onPath(Create, path, open)
	}
	if err != nil {
		if f != nil {
			_ = f.Close() // the device has failed after the open; nothing was written
		}
		return nil, err
	}
	return Of(f), nil
}

// Of returns a File that shares the descriptor of f. Closing either closes both.
func Of(f *os.File) *File {
	device := At(f.Name())
	if device != nil {
		device.Opened(f)
	}
	return &File{f, device}
}

// SyncFile syncs a directory, or a file that was not written through a File.
func SyncFile(f *os.File) error {
	device := At(f.Name())
	if device == nil {
		return f.Sync()
	}
	op := Op{Kind: Sync, Path: f.Name()}
	if info, err := f.Stat(); err == nil && info.IsDir() {
		op.Kind = SyncDir
	}
	return device.Do(Call{Op: op, File: f, Unseen: true})
}

// ReadAt implements io.ReaderAt.
func (f *File) ReadAt(p []byte, offset int64) (int, error) {
	if f.device != nil {
		if err := f.device.Read(f.file.Name()); err != nil {
			return 0, err
		}
	}
	return f.file.ReadAt(p, offset)
}

// BeforeRead announces a read that does not use a File, such as one by a library. Only a simulated device returns an error.
func BeforeRead(path string) error {
	if device := At(path); device != nil {
		return device.Read(path)
	}
	return nil
}

// Stat describes the file.
func (f *File) Stat() (fs.FileInfo, error) { return f.file.Stat() }

// Fd returns the descriptor. The caller must not change the file through it.
func (f *File) Fd() uintptr { return f.file.Fd() }

// Close closes the file.
func (f *File) Close() error { return f.file.Close() }

// WriteAt implements io.WriterAt.
func (f *File) WriteAt(p []byte, offset int64) (int, error) {
	if f.device == nil {
		return f.file.WriteAt(p, offset)
	}
	var n int
	err := f.device.Do(Call{Op: Op{Write, f.file.Name(), offset, int64(len(p))}, File: f.file, Data: p, Written: &n})
	return n, err
}

// Truncate sets the file's length.
func (f *File) Truncate(size int64) error {
	if f.device == nil {
		return f.file.Truncate(size)
	}
	return f.onDevice(Truncate, size)
}

// Allocate reserves room for the first size bytes, and extends the file if needed. It does nothing on a file system without fallocate.
func (f *File) Allocate(size int64) error {
	if f.device == nil {
		return allocate(f.file, size)
	}
	return f.onDevice(Allocate, size)
}

// Sync is fsync.
func (f *File) Sync() error {
	if f.device == nil {
		return f.file.Sync()
	}
	return f.onDevice(Sync, 0)
}

// Datasync is fdatasync, where the system has it.
func (f *File) Datasync() error {
	if f.device == nil {
		return datasync(f.file)
	}
	return f.onDevice(Sync, 0)
}

// Uncache drops the file's pages from the system's cache, if it can.
func (f *File) Uncache() { uncache(f.file) }

func (f *File) onDevice(kind Kind, size int64) error {
	return f.device.Do(Call{Kind: kind, Path: f.file.Name(), Size: size, File: f.file})
}
