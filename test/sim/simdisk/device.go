package simdisk

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// device implements disk.Device.
type device struct{ *Disk }

func (d device) Room() (free, total int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return max(0, d.free()), totalBytes
}

func (d device) Opened(f *os.File) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.crashed {
		return
	}
	if n, _ := d.find(f.Stat()); n != nil {
		_ = n.compare() // a crash compares again, and reports the error
	}
}

func (d device) Read(path string) error {
	d.mu.Lock()
	hook, crashed := d.readHook, d.crashed
	d.mu.Unlock()
	if hook == nil || crashed {
		return nil
	}
	if err := hook(path); err != nil {
		return &fs.PathError{Op: "read", Path: path, Err: err}
	}
	return nil
}

func (d device) Do(c disk.Call) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	fault := d.ask(&c)
	if d.crashed {
		return failure(&c, ErrCrashed)
	}
	if fault == nil {
		return d.perform(&c)
	}
	if _, late := errors.AsType[lateError](fault); late {
		return cmp.Or(d.perform(&c), failure(&c, fault))
	}
	return cmp.Or(d.fail(&c), failure(&c, fault))
}

func failure(c *disk.Call, err error) error {
	return &fs.PathError{Op: c.Kind.String(), Path: c.Path, Err: err}
}

// ask calls the hook, and releases the lock meanwhile.
func (d *Disk) ask(c *disk.Call) error {
	hook := d.hook
	if hook == nil || d.crashed {
		return nil
	}
	op := c.Op
	op.Path = filepath.Clean(op.Path)
	if c.File != nil {
		if n, _ := d.find(c.File.Stat()); n != nil {
			op.Path = n.path
		}
	}
	d.waiting = append(d.waiting, c)
	d.mu.Unlock()
	defer func() {
		d.mu.Lock()
		d.waiting = slices.DeleteFunc(d.waiting, func(other *disk.Call) bool { return other == c })
	}()
	return hook(op)
}

// target returns the node of a call's open file. A removed file gets a node for this call only, because no crash can show its changes.
func (d *Disk) target(c *disk.Call) (*node, error) {
	info, err := c.File.Stat()
	n, err := d.find(info, err)
	switch {
	case err != nil:
		return nil, err
	case n == nil:
		return &node{file: c.File, content: newContent(info.Size())}, nil
	case c.Unseen:
		return n, n.compare()
	}
	return n, nil
}

func (d *Disk) perform(c *disk.Call) error {
	if c.File == nil {
		return d.run(c)
	}
	n, err := d.target(c)
	if err != nil {
		return err
	}
	switch c.Kind {
	case disk.Write:
		return d.write(c, n)
	case disk.Truncate:
		return d.resize(c, n, c.Size)
	case disk.Allocate:
		return d.resize(c, n, max(c.Size, n.content.size))
	case disk.SyncDir:
		if err := d.scan(); err != nil {
			return err
		}
		d.commit(func(dir *node) bool { return dir == n })
	default:
		if c.Unseen && n.content.size > n.content.durableSize && d.free() < 0 {
			return cmp.Or(d.fail(c), failure(c, syscall.ENOSPC))
		}
		n.content.sync()
	}
	return nil
}

// run performs an operation on a name, or a library's sync.
func (d *Disk) run(c *disk.Call) error {
	result := c.Run()
	if err := d.scan(); err != nil || c.Kind != disk.Sync {
		return cmp.Or(result, err)
	}
	// A library that fails may have synced before, and relied on that. So the file counts as synced in both cases.
	n, err := d.find(os.Stat(c.Path))
	if n != nil {
		err = n.compare()
		n.content.syncAll()
	}
	return cmp.Or(result, err)
}

func (d *Disk) write(c *disk.Call, n *node) error {
	data := c.Data
	if growth := c.Offset + int64(len(data)) - n.content.size; growth > 0 {
		excess := max(0, growth-max(0, d.free()))
		data = data[:max(0, int64(len(data))-excess)]
	}
	written, err := n.file.WriteAt(data, c.Offset)
	n.content.write(data[:written], c.Offset)
	*c.Written = written
	if err == nil && written < len(c.Data) {
		return failure(c, syscall.ENOSPC)
	}
	return err
}

func (d *Disk) resize(c *disk.Call, n *node, size int64) error {
	if growth := size - n.content.size; growth > 0 && growth > d.free() {
		return failure(c, syscall.ENOSPC)
	}
	if err := n.file.Truncate(size); err != nil {
		return err
	}
	n.content.resize(size)
	return nil
}

// fail leaves the traces of a failed operation.
func (d *Disk) fail(c *disk.Call) error {
	switch {
	case c.Kind == disk.Write:
		c.Data = c.Data[:d.rand.IntN(len(c.Data)+1)]
		return d.perform(c)
	case c.Kind == disk.Sync && c.File != nil:
		n, err := d.target(c)
		if err != nil {
			return err
		}
		return n.store(n.content.failSync(d.rand))
	}
	return nil
}

// interrupt performs as much of a call as has happened before a crash.
func (d *Disk) interrupt(c *disk.Call) {
	if d.rand.IntN(2) == 0 {
		if c.Kind != disk.Write {
			return
		}
		end := (c.Offset + d.rand.Int64N(c.Size+1)) / sectorBytes * sectorBytes
		c.Data = c.Data[:max(0, end-c.Offset)]
	}
	_ = d.perform(c) // the caller gets ErrCrashed in any case
}
