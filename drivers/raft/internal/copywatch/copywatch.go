// Package copywatch notices that another program copies a server's files.
//
// The kernel reports each open and close of a file (inotify) before the system call returns. So if Active returns false, no copy is
// under way, and a later copy sees everything written so far.
//
// The kernel does not say who opened a file, so the server itself could look like a copying program. The server has three ways to
// avoid that. It can open a file before it calls Add. It can open the file under a name that is not watched. Or it can call Reset
// after it has opened the file.
//
// All Watchers of a process share one inotify instance. A Watcher has no goroutine. Its methods may be called concurrently.
package copywatch

import (
	"slices"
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
	dirs   []int32
	queue  []event // the events of watched files that Active has not seen yet
	open   map[file]readers
	closed time.Time // when a watched file was last closed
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
func (w *Watcher) Add(dir string, match func(name string) bool) error {
	shared.Lock()
	defer shared.Unlock()
	if w.open == nil {
		w.open = map[file]readers{}
	}
	id, err := subscribe(w, dir, match)
	if err == nil && !slices.Contains(w.dirs, id) {
		w.dirs = append(w.dirs, id)
	}
	return err
}

// Active reports whether a copy is under way: a file is open, or was closed less than Pause ago. The check costs one system call.
func (w *Watcher) Active() bool {
	shared.Lock()
	defer shared.Unlock()
	if len(w.dirs) == 0 {
		return false
	}
	now := time.Now()
	distribute()
	for _, e := range w.queue {
		r, open := w.open[e.file]
		switch {
		case e.lost:
			clear(w.open)
			w.closed = now
		case e.opened:
			w.open[e.file] = readers{r.count + 1, now}
		case !e.opened && r.count > 1:
			w.open[e.file] = readers{r.count - 1, r.since}
		case !e.opened && open:
			delete(w.open, e.file)
			w.closed = now
		}
	}
	w.queue = nil
	for f, r := range w.open {
		if now.Sub(r.since) >= Longest {
			delete(w.open, f)
		}
	}
	return len(w.open) > 0 || now.Sub(w.closed) < Pause
}

// Reset forgets all files that were opened so far.
func (w *Watcher) Reset() {
	shared.Lock()
	defer shared.Unlock()
	if len(w.dirs) > 0 {
		distribute()
	}
	w.queue = nil
	clear(w.open)
	w.closed = time.Time{}
}

// Close stops watching.
func (w *Watcher) Close() error {
	shared.Lock()
	defer shared.Unlock()
	dirs := w.dirs
	if len(dirs) == 0 {
		return nil
	}
	w.dirs, w.queue = nil, nil
	return unsubscribe(w, dirs)
}

// maxQueued limits the events that wait for one Watcher.
const maxQueued = 4096

// shared is the one inotify instance of the process, because Linux allows a user only 128. Whichever Watcher reads it passes the events
// to the Watchers that they concern. The mutex also guards the fields of all Watchers.
var shared struct {
	sync.Mutex
	kernel *kernel // nil while nothing is watched
	// dirs has the Watchers of each directory, with the functions that select their files.
	dirs map[int32]map[*Watcher]func(name string) bool
}

// subscribe makes w get the events of a directory from now on. The caller holds the lock, as for the other functions here.
func subscribe(w *Watcher, dir string, match func(string) bool) (id int32, err error) {
	if shared.kernel == nil {
		if shared.kernel, err = newKernel(); err != nil {
			return 0, err
		}
		shared.dirs = map[int32]map[*Watcher]func(string) bool{}
	}
	distribute()
	if id, err = shared.kernel.add(dir); err != nil {
		_ = unsubscribe(nil, nil) // closes an instance that was made for this call
		return 0, err
	}
	if shared.dirs[id] == nil {
		shared.dirs[id] = map[*Watcher]func(string) bool{}
	}
	shared.dirs[id][w] = match
	return id, nil
}

func unsubscribe(w *Watcher, ids []int32) error {
	for _, id := range ids {
		if delete(shared.dirs[id], w); len(shared.dirs[id]) == 0 {
			delete(shared.dirs, id)
			shared.kernel.remove(id)
		}
	}
	if len(shared.dirs) > 0 {
		return nil
	}
	k := shared.kernel
	shared.kernel = nil
	return k.close()
}

// distribute moves the kernel's events to the queues of the Watchers.
func distribute() {
	shared.kernel.drain(func(e event) {
		for w, match := range shared.dirs[e.dir] {
			if !match(e.name) {
				continue
			}
			if len(w.queue) == maxQueued {
				w.queue = []event{{lost: true}}
			}
			w.queue = append(w.queue, e)
		}
		if e.lost {
			for _, watchers := range shared.dirs {
				for w := range watchers {
					w.queue = []event{e}
				}
			}
		}
	})
}
