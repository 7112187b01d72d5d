package simdisk

import (
	"cmp"
	"errors"
	"io/fs"
	"maps"
	"os"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"
)

// A tree follows the names in the real directories.
type tree struct {
	root    *node
	open    map[uint64]*node // the nodes that have a name, by inode
	pending []change         // the unsynced changes, oldest first
}

func newTree() tree { return tree{open: map[uint64]*node{}} }

// A slot is a name in a directory.
type slot struct {
	dir  *node
	name string
}

func (s slot) path() string { return s.dir.path + "/" + s.name }

// An edit gives a name to another node. Nil means that the name does not exist.
type edit struct {
	slot
	before, after *node
}

func (e edit) apply(entries map[string]*node) {
	if e.after == nil {
		delete(entries, e.name)
	} else {
		entries[e.name] = e.after
	}
}

// A change is a set of edits that reach the disk together. A rename has two.
type change []edit

func inodeOf(info fs.FileInfo) uint64 { return info.Sys().(*syscall.Stat_t).Ino }

// find returns the node for the result of a Stat, or nil if the file has no name on this disk.
func (t *tree) find(info fs.FileInfo, err error) (*node, error) {
	if err != nil {
		return nil, err
	}
	if t.open[inodeOf(info)] == nil {
		err = t.scan()
	}
	return t.open[inodeOf(info)], err
}

// discover returns the node at a path. A new node begins empty. Sockets, pipes and devices count as missing.
func (t *tree) discover(path string) (*node, error) {
	info, err := os.Lstat(path)
	if err != nil {
		return nil, err
	}
	if n := t.open[inodeOf(info)]; n != nil {
		return n, nil
	}
	n := &node{mode: info.Mode()}
	switch n.mode.Type() {
	case 0:
		n.content = newContent(0)
	case fs.ModeDir:
		n.entries, n.durable = map[string]*node{}, map[string]*node{}
	case fs.ModeSymlink:
		if n.link, err = os.Readlink(path); err != nil {
			return nil, err
		}
	default:
		return nil, fs.ErrNotExist
	}
	return n, t.attach(n, path, 0)
}

// attach opens the real file of a node.
func (t *tree) attach(n *node, path string, flags int) error {
	switch {
	case n.link != "":
		flags = unix.O_PATH | unix.O_NOFOLLOW
	case n.content != nil && (n.mode&0o200 != 0 || flags&unix.O_CREAT != 0):
		flags |= unix.O_RDWR
	}
	fd, err := unix.Open(path, flags|unix.O_CLOEXEC, uint32(n.mode.Perm()))
	if err != nil {
		return &fs.PathError{Op: "open", Path: path, Err: err}
	}
	file := os.NewFile(uintptr(fd), path)
	info, err := file.Stat()
	if err == nil && t.open[inodeOf(info)] != nil {
		err = fs.ErrNotExist // a known file has just replaced this one
	}
	if err != nil {
		return errors.Join(err, file.Close())
	}
	n.file, n.path, n.inode = file, path, inodeOf(info)
	t.open[n.inode] = n
	return nil
}

func (t *tree) forget(n *node) {
	_ = n.file.Close() // the real file need not be durable
	n.file = nil
	delete(t.open, n.inode)
}

// scan records how the real directories have changed since the last scan.
func (t *tree) scan() error {
	before := map[slot]*node{}
	// Another goroutine may be in os.Rename, and one pass could miss both names. So go on until a pass finds nothing new.
	for {
		var edits []edit
		for _, n := range t.open {
			if n.entries == nil {
				continue
			}
			found, err := t.differences(n)
			if err != nil {
				return err
			}
			edits = append(edits, found...)
		}
		if len(edits) == 0 {
			break
		}
		for _, e := range edits {
			if _, seen := before[e.slot]; !seen {
				before[e.slot] = e.before
			}
			e.apply(e.dir.entries)
			if e.after != nil {
				e.after.setPath(e.path())
			}
		}
	}
	if len(before) > 0 {
		t.record(before)
		t.forgetRemoved()
	}
	return nil
}

func (n *node) setPath(path string) {
	n.path = path
	for name, child := range n.entries {
		child.setPath(path + "/" + name)
	}
}

// differences returns the edits that make a directory's entries equal to the real ones.
func (t *tree) differences(dir *node) ([]edit, error) {
	var suspects []string
	missing := maps.Clone(dir.entries)
	err := dir.list(func(name []byte, inode uint64) {
		if n := missing[string(name)]; n == nil || n.inode != inode {
			suspects = append(suspects, string(name))
		}
		delete(missing, string(name))
	})
	if err != nil {
		return nil, err
	}
	var edits []edit
	for name, n := range missing {
		edits = append(edits, edit{slot{dir, name}, n, nil})
	}
	for _, name := range suspects {
		// If the directory has moved, its path is out of date. The next pass then corrects the result.
		s := slot{dir, name}
		switch n, err := t.discover(s.path()); {
		case errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR):
		case err != nil:
			return nil, err
		case n != dir.entries[name]:
			edits = append(edits, edit{s, dir.entries[name], n})
		}
	}
	return edits, nil
}

// record adds the changes of one scan, given the earlier node of each slot. Edits that concern the same node form one change.
func (t *tree) record(before map[slot]*node) {
	var changes []change
	for _, s := range slices.SortedFunc(maps.Keys(before), func(a, b slot) int { return cmp.Compare(a.path(), b.path()) }) {
		e := edit{s, before[s], s.dir.entries[s.name]}
		if e.before == e.after {
			continue
		}
		concerns := func(n *node) bool { return n != nil && (n == e.before || n == e.after) }
		joined := change{e}
		changes = slices.DeleteFunc(changes, func(c change) bool {
			related := slices.ContainsFunc(c, func(other edit) bool { return concerns(other.before) || concerns(other.after) })
			if related {
				joined = append(joined, c...)
			}
			return related
		})
		changes = append(changes, joined)
	}
	t.pending = append(t.pending, changes...)
}

func (t *tree) forgetRemoved() {
	named := make(map[*node]bool, len(t.open))
	var visit func(*node)
	visit = func(n *node) {
		named[n] = true
		for _, child := range n.entries {
			visit(child)
		}
	}
	visit(t.root)
	for _, n := range t.open {
		if !named[n] {
			t.forget(n)
		}
	}
}

// commit makes the changes of some directories durable. That includes the earlier changes that a rename between directories builds on.
func (t *tree) commit(synced func(dir *node) bool) {
	needed := map[slot]bool{}
	for i, c := range slices.Backward(t.pending) {
		if !slices.ContainsFunc(c, func(e edit) bool { return synced(e.dir) || needed[e.slot] }) {
			continue
		}
		for _, e := range c {
			if !needed[e.slot] { // the newest edit of a name wins
				e.apply(e.dir.durable)
			}
			needed[e.slot] = true
		}
		t.pending[i] = nil
	}
	t.pending = slices.DeleteFunc(t.pending, func(c change) bool { return c == nil })
}

// used returns the sum of the real files' lengths.
func (t *tree) used() (bytes int64) {
	_ = t.scan() // the next sync of a directory reports the error
	for _, n := range t.open {
		if info, err := n.file.Stat(); err == nil && n.content != nil {
			bytes += info.Size()
		}
	}
	return bytes
}
