package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing/iotest"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/test/sim/simshare"
)

// Servers seldom read what they have written to a share, and write again what is missing. That hides a broken promise of the directory's
// code until the day of a restore. So this check calls that code directly, on a share of its own, and compares each result with a model.

const (
	promiseDirectory = "a directory on a share keeps what it confirms, shows only whole files, and calls no file missing that it has"
	// Much can go wrong only with the first file of a folder, or the one creation of a record. So there are many short lives.
	directoriesPerKind, callsPerDirectory = 8, 16
)

// missing is the content of a file that does not exist.
const missing = ""

// A fileModel has the contents that a file may have.
type fileModel []string

func (m fileModel) may(content string) bool { return slices.Contains(m, content) }

type directoryCheck struct {
	w       *world
	dice    *dice
	kind    string
	share   *simshare.Share
	noLinks bool
	files   [filesPerDirectory]fileModel
	story   []string
}

// A directoryCall is one call by a process of its own.
type directoryCall struct {
	*directoryCheck
	dir directory
	// troubled is set if the call may fail.
	troubled bool
	// raced is set if another process has made a call within this one.
	raced bool
}

func (w *world) checkDirectories() {
	d := newDice(w.seed, 77)
	for _, kind := range slices.Repeat(slices.Sorted(maps.Keys(directoryKinds)), directoriesPerKind) {
		share, err := simshare.New(w.newDir(), w.newDir(), d.seed())
		w.must(err)
		c := &directoryCheck{w: w, dice: d, kind: kind, share: share, noLinks: d.chance(40)}
		for file := range c.files {
			c.files[file] = []string{missing}
		}
		if d, ok := directoryKinds[kind](c.path()).(witnessDirectory); ok {
			c.run(nil, func(*directoryCall) { w.must(d.Make(context.Background())) })
		}
		for range callsPerDirectory {
			c.step(d.intN(filesPerDirectory))
		}
		c.checkSwept()
		c.cutPower()
	}
}

func (c *directoryCheck) path() string { return filepath.Join(c.share.Path(), c.kind) }

func (c *directoryCheck) note(format string, args ...any) {
	c.story = append(c.story, fmt.Sprintf(format, args...))
}

func (c *directoryCheck) demand(holds bool, format string, args ...any) {
	if !holds {
		c.w.fail(promiseDirectory, "%s: %s. The last steps were %q", c.kind, fmt.Sprintf(format, args...), c.story[max(0, len(c.story)-12):])
	}
}

// run calls f as a new process, and waits for it. The hook may be nil.
func (c *directoryCheck) run(hook func(*directoryCall, *simshare.User, disk.Op) error, f func(*directoryCall)) {
	call := &directoryCall{directoryCheck: c, dir: directoryKinds[c.kind](c.path())}
	var user *simshare.User
	user = c.share.NewUser(func(op disk.Op) error {
		switch {
		case op.Kind == disk.Link && c.noLinks:
			return syscall.EPERM
		case hook == nil:
			return nil
		}
		return hook(call, user, op)
	})
	var process sync.WaitGroup
	process.Go(func() { user.Run(func() { f(call) }) })
	process.Wait()
	user.End()
}

// step makes one call. Mostly something happens within one of its operations on the share.
func (c *directoryCheck) step(file int) {
	var after ends
	left := c.dice.intN(pick(c.dice, 2, 8, 12))
	hook := func(call *directoryCall, user *simshare.User, op disk.Op) error {
		if left--; left != -1 {
			return nil
		}
		what := pick(c.dice, "an error", "an error", "a lost response", "a kill", "another process", "another process", "an unmount")
		c.note("%s in a %v of %s", what, op.Kind, filepath.Base(op.Path))
		switch what {
		case "another process":
			call.raced = true
			c.run(nil, func(other *directoryCall) { other.any(pick(c.dice, file, file, c.dice.intN(filesPerDirectory))) })
			return nil
		case "an unmount":
			after = append(after, c.unmount())
		case "a kill":
			user.End()
		}
		call.troubled = true
		switch {
		case what == "an error":
			return pick(c.dice, syscall.EIO, syscall.ENOSPC)
		case what == "a lost response" && op.Kind == disk.Link:
			return simshare.Late{Errno: syscall.EEXIST}
		case what == "a lost response":
			return simshare.Late{Errno: syscall.EIO}
		}
		return nil
	}
	if c.dice.chance(10) {
		c.note("the share is not mounted")
		after, hook = append(after, c.unmount()), nil
	}
	troubled := false
	c.run(hook, func(call *directoryCall) {
		call.troubled = len(after) > 0
		call.any(file)
		troubled = call.troubled
	})
	after.all()
	if troubled && c.dice.chance(60) { // the next call may rely on what this one has left unfinished
		c.run(nil, func(call *directoryCall) { call.any(file) })
	}
	if c.dice.chance(25) || troubled && c.dice.chance(50) {
		c.cutPower()
	}
}

func (c *directoryCheck) unmount() (end func()) {
	mount := c.share.Unmount()
	return func() {
		err := mount()
		c.demand(err == nil, "the path was created while the share was not mounted: %v", err)
	}
}

// cutPower also reads all files, because a later call could repair a loss.
func (c *directoryCheck) cutPower() {
	c.note("a power cut")
	c.w.must(c.share.CutPower(c.w.newDir()))
	for file := range c.files {
		m := &c.files[file]
		c.run(nil, func(call *directoryCall) { *m = []string{call.get(file)} })
	}
	c.run(nil, (*directoryCall).list)
}

// checkSwept demands that the leftovers of crashes do not fill the share.
func (c *directoryCheck) checkSwept() {
	if _, ok := directoryKinds[c.kind](c.path()).(remover); !ok {
		return
	}
	c.run(nil, (*directoryCall).sweep)
	for _, name := range unfinishedFiles(c.path()) {
		c.w.must(os.Chtimes(name, time.Time{}, time.Now().Add(-2*time.Hour)))
	}
	c.run(nil, (*directoryCall).sweep)
	left := unfinishedFiles(c.path())
	c.demand(left == nil, "%v stay after a sweep", left)
}

func (c *directoryCall) any(file int) {
	_, removes := c.dir.(remover)
	switch n := c.dice.intN(10); {
	case n < 4:
		c.put(file)
	case n < 6 && removes:
		c.remove(file)
	case n == 6 && removes:
		c.sweep()
	case n < 9:
		c.get(file)
	default:
		c.list()
	}
}

// succeeded demands that only trouble makes a call fail.
func (c *directoryCall) succeeded(err error) bool {
	c.demand(err == nil || c.troubled, "a call fails without a fault: %v", err)
	return err == nil
}

func (c *directoryCall) put(file int) {
	if _, ok := c.dir.(witnessDirectory); ok {
		c.create(file)
		return
	}
	data := bytes.Repeat(fmt.Append(nil, "file ", file), 1+file*1500) // a backup's name stands for its content
	m := &c.files[file]
	if d, ok := c.dir.(snapshotDirectory); ok && c.dice.chance(15) {
		c.note("put a part of %d", file)
		source := io.MultiReader(bytes.NewReader(data[:len(data)/2]), iotest.ErrReader(pick[error](c.dice, io.EOF, syscall.ECONNRESET)))
		c.demand(d.putFrom(context.Background(), file, len(data), source) != nil, "half of file %d is confirmed", file)
		return
	}
	c.note("put %d", file)
	*m = append(*m, string(data))
	if c.succeeded(c.dir.put(context.Background(), file, data)) && !c.raced {
		*m = []string{string(data)}
	} else {
		*m = append(*m, string(data)) // the other process may have removed it, before or after
	}
}

// create demands that only one writer of a record wins, and that the record is durable once anybody knows that it is taken.
func (c *directoryCall) create(file int) {
	m, content := &c.files[file], fmt.Sprint("record of step ", len(c.story))
	c.note("create %d", file)
	if m.may(missing) {
		*m = append(*m, content)
	}
	err := c.dir.put(context.Background(), file, []byte(content))
	switch {
	case errors.Is(err, fs.ErrExist):
		*m = slices.DeleteFunc(*m, func(may string) bool { return may == missing || may == content && !c.troubled })
		c.demand(len(*m) > 0, "the free name %d counts as taken", file)
	case c.succeeded(err):
		c.demand(m.may(content), "the taken name %d is given again", file)
		*m = []string{content}
	}
}

// get returns the content, or missing also after an error.
func (c *directoryCall) get(file int) string {
	c.note("get %d", file)
	m := &c.files[file]
	before := *m
	data, err := c.dir.get(context.Background(), file)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		c.demand(before.may(missing) || m.may(missing), "file %d counts as missing: %v", file, err)
	case c.succeeded(err):
		c.demand(len(data) > 0 && (before.may(string(data)) || m.may(string(data))), "file %d has the %d bytes %.30q", file, len(data), data)
		if _, ok := c.dir.(witnessDirectory); ok { // its reader relies on the record
			*m = []string{string(data)}
		}
		return string(data)
	}
	return missing
}

func (c *directoryCall) list() {
	c.note("list")
	before := c.files
	sizes, err := c.dir.list(context.Background())
	if !c.succeeded(err) {
		return
	}
	_, strange := sizes[-1]
	c.demand(!strange, "the listing has a name that nobody has put")
	for file := range c.files {
		size, listed := sizes[file]
		c.demand(slices.ContainsFunc(slices.Concat(before[file], c.files[file]), func(content string) bool {
			return listed == (content != missing) && (size == -1 || size == int64(len(content)))
		}), "the listing %v is wrong about file %d", sizes, file)
	}
}

func (c *directoryCall) remove(file int) {
	c.note("remove %d", file)
	m := &c.files[file]
	*m = append(*m, missing)
	if c.succeeded(c.dir.(remover).remove(context.Background(), file)) && !c.raced {
		*m = []string{missing}
	} else {
		*m = append(*m, missing)
	}
}

func (c *directoryCall) sweep() {
	c.note("sweep")
	c.succeeded(c.dir.(remover).sweep(context.Background()))
}
