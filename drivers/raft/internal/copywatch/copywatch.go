package copywatch

import (
	"sync"
	"time"
)

const (
	// Pause is the longest time that a copying program may take between closing one file and opening the next.
	Pause = 10 * time.Second
	// Longest is the longest time that copying one file may take. The Watcher ignores a file that stays open for longer.
	Longest = time.Hour
)

// Watcher detects when other programs open the watched files. The zero value watches nothing.
type Watcher struct {
	mu      sync.Mutex
	kernel  *kernel
	matches map[int32]func(name string) bool // selects the watched files of each directory
	open    map[file]readers
	closed  time.Time // when a watched file was last closed
}

// file is a name in a watched directory.
type file struct {
	dir  int32
	name string
}

// readers counts the open handles of a file. The count is not exact, because the kernel merges consecutive equal events.
type readers struct {
	count int
	since time.Time // time of the last open
}

// event says that a file was opened or closed.
type event struct {
	file
	opened bool
	lost   bool // the kernel has dropped events; the other fields are invalid
}

// Add watches the files in dir whose names match, including files that are created later.
func (w *Watcher) Add(dir string, match func(name string) bool) (err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.kernel == nil {
		if w.kernel, err = newKernel(); err != nil {
			return err
		}
		w.matches, w.open = map[int32]func(string) bool{}, map[file]readers{}
	}
	id, err := w.kernel.add(dir)
	if err == nil {
		w.matches[id] = match
	}
	return err
}

// Active reports whether a copy is under way: a file is open, or was closed less than Pause ago. The check costs one system call.
func (w *Watcher) Active() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.kernel == nil {
		return false
	}
	now := time.Now()
	w.kernel.drain(func(e event) {
		r, open := w.open[e.file]
		switch match := w.matches[e.dir]; {
		case e.lost:
			clear(w.open)
			w.closed = now
		case e.opened && match != nil && match(e.name):
			w.open[e.file] = readers{r.count + 1, now}
		case !e.opened && r.count > 1:
			w.open[e.file] = readers{r.count - 1, r.since}
		case !e.opened && open:
			delete(w.open, e.file)
			w.closed = now
		}
	})
	for f, r := range w.open {
		if now.Sub(r.since) >= Longest {
			delete(w.open, f)
		}
	}
	return len(w.open) > 0 || now.Sub(w.closed) < Pause
}

// Reset forgets all files that were opened so far.
func (w *Watcher) Reset() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.kernel != nil {
		w.kernel.drain(func(event) {})
	}
	clear(w.open)
	w.closed = time.Time{}
}

// Close stops watching.
func (w *Watcher) Close() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	k := w.kernel
	if k == nil {
		return nil
	}
	w.kernel = nil
	return k.close()
}
