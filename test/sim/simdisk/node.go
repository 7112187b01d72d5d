package simdisk

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// A node is a file, a directory or a symbolic link. Its methods read and write the real one.
type node struct {
	mode  fs.FileMode
	inode uint64
	path  string   // one of its names, as of the last scan
	file  *os.File // nil once the node has no name

	content          *content         // of a file
	entries, durable map[string]*node // of a directory: as of the last scan, and certainly on the disk
	link             string           // of a symbolic link
}

type buffer [64 << 10]byte

var buffers = sync.Pool{New: func() any { return new(buffer) }}

// compare records how the real file differs from the content, as unsynced writes. It does not read holes.
func (n *node) compare() error {
	c := n.content
	if c == nil {
		return nil
	}
	info, err := n.file.Stat()
	if err != nil {
		return err
	}
	n.mode = info.Mode()
	c.resize(info.Size())
	buf := buffers.Get().(*buffer)
	defer buffers.Put(buf)
	read := make([]bool, c.size/sectorBytes+1)
	for at := int64(0); at < c.size; {
		if at, err = n.file.Seek(at, unix.SEEK_DATA); errors.Is(err, unix.ENXIO) || at >= c.size {
			break
		} else if err != nil {
			return err
		}
		length, err := n.file.ReadAt(buf[:min(int64(len(buf)), c.size-at)], at)
		if err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		for rest := buf[:length]; len(rest) > 0; at += sectorBytes {
			var b sector
			rest = rest[copy(b[:], rest):]
			i := at / sectorBytes
			read[i] = true
			if b != c.cached[i].bytes() {
				c.put(i, newSector(b))
			}
		}
	}
	for i := range c.cached {
		if !read[i] {
			c.put(i, nil)
		}
	}
	return nil
}

// store writes cached sectors to the real file, neighbours together. Their numbers must ascend.
func (n *node) store(numbers []int64) error {
	buf := buffers.Get().(*buffer)
	defer buffers.Put(buf)
	for len(numbers) > 0 {
		start, length := numbers[0]*sectorBytes, int64(0)
		for len(numbers) > 0 && numbers[0]*sectorBytes == start+length && length < int64(len(buf)) {
			b := n.content.cached[numbers[0]].bytes()
			length += int64(copy(buf[length:], b[:]))
			numbers = numbers[1:]
		}
		if _, err := n.file.WriteAt(buf[:min(length, n.content.size-start)], start); err != nil {
			return err
		}
	}
	return nil
}

// list calls found for each name in the real directory. Unlike os.ReadDir, it learns the inodes without a system call for each.
func (n *node) list(found func(name []byte, inode uint64)) error {
	const lengthAt, nameAt = 16, 19 // in struct linux_dirent64, which begins with the inode
	if _, err := n.file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	buf := buffers.Get().(*buffer)
	defer buffers.Put(buf)
	for {
		length, err := unix.ReadDirent(int(n.file.Fd()), buf[:])
		if length == 0 || errors.Is(err, unix.ENOENT) { // a removed directory is empty
			return nil
		}
		if err != nil {
			return &fs.PathError{Op: "list", Path: n.path, Err: err}
		}
		for b := buf[:length]; len(b) > 0; b = b[binary.NativeEndian.Uint16(b[lengthAt:]):] {
			if name, _, _ := bytes.Cut(b[nameAt:], []byte{0}); string(name) != "." && string(name) != ".." {
				found(name, binary.NativeEndian.Uint64(b))
			}
		}
	}
}
