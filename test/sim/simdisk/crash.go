package simdisk

import (
	"maps"
	"os"
	"slices"

	"github.com/keelson-io/keelson/internal/base/disk"
)

// Loss says what a crash destroys.
type Loss int

const (
	// Kill loses nothing. Unsynced data stay unsynced on the new Disk, so a later power cut can lose them.
	Kill Loss = iota
	// PowerCut loses unsynced sectors, lengths and names at random.
	PowerCut
	// FlashCut also destroys the blocks of 4 KiB that have an unsynced change. That includes their bytes that were durable.
	FlashCut
)

func (l Loss) String() string { return [...]string{"kill", "power cut", "flash cut"}[l] }

// Crash writes what survives into a new or empty directory, and returns its Disk. That has the same capacity, and no hook.
// Every operation on the old disk fails from now on, including those that are in the hook.
func (d *Disk) Crash(how Loss, to string) *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, c := range d.waiting {
		d.interrupt(c)
	}
	next := d.survivor(how, to)
	d.crashed = true
	next.unmount = disk.Mount(next.dir, device{next})
	return next
}

// Image writes what a crash would leave now into a new or empty directory. The disk goes on.
func (d *Disk) Image(how Loss, to string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.survivor(how, to).Close()
}

func (d *Disk) survivor(how Loss, to string) *Disk {
	check(d.catchUp())
	next := newDisk(to, d.rand.Uint64())
	next.capacity = d.capacity
	next.tree = d.clone()
	if how != Kill {
		newOutage(how, d.rand).strike(&next.tree)
	}
	check(next.build(next.root, next.dir))
	return next
}

// clone returns a copy of the tree that has no real files yet.
func (t *tree) clone() tree {
	copies := map[*node]*node{nil: nil}
	var of func(*node) *node
	of = func(n *node) *node {
		if c, done := copies[n]; done {
			return c
		}
		c := &node{mode: n.mode, link: n.link, entries: maps.Clone(n.entries), durable: maps.Clone(n.durable)}
		copies[n] = c
		if n.content != nil {
			c.content = n.content.clone()
		}
		for _, entries := range []map[string]*node{c.entries, c.durable} {
			for name, child := range entries {
				entries[name] = of(child)
			}
		}
		return c
	}
	out := newTree()
	out.root = of(t.root)
	for _, c := range t.pending {
		var edits change
		for _, e := range c {
			edits = append(edits, edit{slot{of(e.dir), e.name}, of(e.before), of(e.after)})
		}
		out.pending = append(out.pending, edits)
	}
	return out
}

// build creates the real files for a node and everything below it.
func (t *tree) build(n *node, path string) error {
	var err error
	switch {
	case n.file != nil:
		return os.Link(n.path, path)
	case n.content != nil:
		if err := t.attach(n, path, os.O_CREATE|os.O_EXCL); err != nil {
			return err
		}
		if err := n.file.Truncate(n.content.size); err != nil {
			return err
		}
		return n.store(slices.Sorted(maps.Keys(n.content.cached)))
	case n.link != "":
		err = os.Symlink(n.link, path)
	default:
		err = os.MkdirAll(path, n.mode.Perm())
	}
	if err != nil {
		return err
	}
	for name, child := range n.entries {
		if err := t.build(child, path+"/"+name); err != nil {
			return err
		}
	}
	return t.attach(n, path, 0)
}
