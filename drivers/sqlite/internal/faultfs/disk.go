package faultfs

import (
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
)

const (
	// sector is the number of bytes that a disk writes atomically.
	sector = 512
	// block is the number of bytes that flash rewrites when one of them changes.
	block = 4096
)

// Disk is a Hook that simulates power loss for the files in one directory. Synced data survives. Each unsynced sector is kept or lost
// at random. A failed sync acts as on Linux: the unwritten sectors count as clean, so later syncs skip them. Creating or removing a
// file is durable only after the directory is synced.
type Disk struct {
	// Fail, if set, decides whether an operation fails. It is not called for reads. It runs with the disk locked.
	Fail func(op Op) Verdict

	mu sync.Mutex
	// Both maps are keyed by path. "names" has the files that exist now. "lasting" has the files whose directory entries are durable.
	names, lasting map[string]*file
}

var _ Hook = (*Disk)(nil)

type file struct {
	durable []byte
	// dirty holds the sectors that may differ from the durable content. A sector's value is true if the next sync will write it. The
	// value is false after a failed sync, because later syncs skip the sector.
	dirty map[int64]bool
	// last is the file's content when it was removed.
	last []byte
}

// The method "at" returns the state of a file. A file seen for the first time counts as durable.
func (d *Disk) at(path string) *file {
	f := d.names[path]
	if f == nil {
		f = &file{dirty: make(map[int64]bool)}
		f.durable, _ = os.ReadFile(path) // a missing file counts as empty
		d.name(path, f)
		d.lasting[path] = f
	}
	return f
}

func (d *Disk) name(path string, f *file) {
	if d.names == nil {
		d.names, d.lasting = make(map[string]*file), make(map[string]*file)
	}
	d.names[path] = f
}

// Add registers a file whose current content is durable. Other files are registered at their first operation.
func (d *Disk) Add(path string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.at(path)
}

// Before implements Hook.
func (d *Disk) Before(op Op) Verdict {
	if op.Kind == Read {
		return Verdict{}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	var v Verdict
	if d.Fail != nil {
		v = d.Fail(op)
	}
	switch op.Kind {
	case Create:
		if v.Errno == 0 {
			d.name(op.Path, &file{dirty: make(map[int64]bool)})
		}
		return v
	case SyncDir:
		return v
	}
	f := d.at(op.Path)
	switch op.Kind {
	case Write:
		n := op.Size
		if v.Errno != 0 {
			n = v.Part
		}
		f.touch(op.Offset, int64(n))
		// A write beyond the end also fills the rest of the old last block with zeros.
		if info, err := os.Stat(op.Path); err == nil && n > 0 && info.Size() < op.Offset && info.Size()%block != 0 {
			f.touch(info.Size(), 1)
		}
	case Truncate:
		if info, err := os.Stat(op.Path); err == nil && v.Errno == 0 {
			f.touch(min(op.Offset, info.Size()), max(op.Offset, info.Size())-min(op.Offset, info.Size()))
		}
	case Sync:
		if v.Errno != 0 {
			for s := range f.dirty {
				f.dirty[s] = false
			}
		}
	case Delete:
		if v.Errno == 0 {
			f.last, _ = os.ReadFile(op.Path)
			delete(d.names, op.Path)
		}
	}
	return v
}

func (f *file) touch(offset, n int64) {
	for s := offset / sector; n > 0 && s <= (offset+n-1)/sector; s++ {
		f.dirty[s] = true
	}
}

// Synced implements Hook.
func (d *Disk) Synced(path string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		d.lasting = maps.Clone(d.names)
		return
	}
	f := d.at(path)
	now, err := os.ReadFile(path)
	if err != nil {
		return
	}
	f.durable = f.mix(now, func(pending bool) bool { return pending })
	maps.DeleteFunc(f.dirty, func(_ int64, pending bool) bool { return pending })
}

// mix returns a copy of the durable content in which some dirty sectors are updated. The callback selects those sectors. Their bytes
// come from the parameter "now", which is the file's current content.
func (f *file) mix(now []byte, keep func(pending bool) bool) []byte {
	out := append([]byte(nil), f.durable...)
	for _, s := range slices.Sorted(maps.Keys(f.dirty)) {
		if !keep(f.dirty[s]) {
			continue
		}
		from, to := s*sector, min((s+1)*sector, int64(len(now)))
		if from >= int64(len(now)) {
			// The file was truncated before this sector.
			out = out[:min(int64(len(out)), int64(len(now)))]
			continue
		}
		if to > int64(len(out)) {
			out = append(out, make([]byte, to-int64(len(out)))...)
		}
		copy(out[from:to], now[from:to])
	}
	return out
}

// LosePower simulates a power loss now, and writes the surviving files to dir. Changes without a successful sync survive at random.
func (d *Disk) LosePower(dir string, r *rand.Rand) error { return d.cut(dir, r, nil) }

// DestroyBlocks is like LosePower, but for flash: it also destroys the blocks of 4 KiB that have an unsynced write or truncation.
// That includes their bytes that were durable, and that nobody has changed.
func (d *Disk) DestroyBlocks(dir string, r *rand.Rand, how Damage) error { return d.cut(dir, r, how) }

// Damage overwrites a block that was being written when the power failed. The last block of a file may be short.
type Damage func(b []byte, r *rand.Rand)

// Damages lists what flash may leave in a block.
var Damages = []Damage{zeros, ones, garbage, patchy}

func zeros(b []byte, _ *rand.Rand) { clear(b) }

func ones(b []byte, _ *rand.Rand) {
	for i := range b {
		b[i] = 0xff
	}
}

func garbage(b []byte, r *rand.Rand) {
	for i := range b {
		b[i] = byte(r.Uint32())
	}
}

// patchy spares some blocks, and some sectors of the others.
func patchy(b []byte, r *rand.Rand) {
	if r.IntN(2) == 0 {
		return
	}
	for s := range slices.Chunk(b, sector) {
		if r.IntN(2) == 0 {
			garbage(s, r)
		}
	}
}

// destroy damages the blocks of the content that the next sync would write.
func (f *file) destroy(content []byte, r *rand.Rand, how Damage) {
	for at := 0; at < len(content); at += block {
		for s := at / sector; s < (at+block)/sector; s++ {
			if f.dirty[int64(s)] {
				how(content[at:min(at+block, len(content))], r)
				break
			}
		}
	}
}

func (d *Disk) cut(dir string, r *rand.Rand, how Damage) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	// Keep none, some or all of the unsynced changes. Keeping all is like a crash of the process.
	chance := []int{0, 50, 100}[r.IntN(3)]
	keep := func(bool) bool { return r.IntN(100) < chance }
	paths := maps.Clone(d.lasting)
	maps.Copy(paths, d.names)
	for _, path := range slices.Sorted(maps.Keys(paths)) {
		f := d.lasting[path]
		if f != d.names[path] && keep(true) {
			f = d.names[path]
		}
		if f == nil {
			continue // the file did not survive
		}
		now := f.last
		if f == d.names[path] {
			var err error
			if now, err = os.ReadFile(path); err != nil {
				continue
			}
		}
		// Any dirty sector may survive, even if its sync has failed.
		content := f.mix(now, keep)
		if how != nil {
			f.destroy(content, r, how)
		}
		if err := os.WriteFile(filepath.Join(dir, filepath.Base(path)), content, fs.FileMode(0o600)); err != nil {
			return err
		}
	}
	return nil
}
