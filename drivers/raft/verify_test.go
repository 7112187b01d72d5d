package raft

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/testing/slow"
)

func (c *cluster) ok(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) read(path string) []byte {
	data, err := os.ReadFile(path)
	c.ok(err)
	return data
}

func (c *cluster) segments(id uint64) []string {
	paths, err := filepath.Glob(filepath.Join(c.options(id).Dir, "*.seg"))
	c.ok(err)
	return paths
}

func TestVerifyFindsChangedFiles(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	for range 20 {
		c.put(1000)
	}
	c.putText("the last value")
	l, database := c.log(1), c.options(1).Database.Path
	c.ok(l.saveAll(t.Context()))
	expect := func(what, want string) {
		t.Helper()
		for range 2 {
			if got := fmt.Sprint(l.VerifyAll(t.Context())); !strings.Contains(got, want) {
				t.Errorf("%s: got %s, want %s", what, got, want)
			}
		}
	}
	expect("at first", "<nil>")
	if l.held() {
		t.Error("the check is mistaken for a copy")
	}
	var changes int64
	for _, path := range append(c.segments(1), database) {
		data := c.read(path)
		data = data[:min(len(data), 256<<10)]
		write := func(data []byte) {
			c.write(path, data)
			changes++
			c.ok(os.Chtimes(path, time.Time{}, time.Unix(changes, 0))) // the kernel's clock is coarse
		}
		used := len(bytes.TrimRight(data, "\x00"))
		for range 8 { // fills the caches of each connection
			write(data)
			expect("touched", "<nil>")
		}
		for _, span := range [][2]int{{min(used/2, 8<<10), min(used, 20<<10)}, {0, 8}, {used - 4, used}} {
			harmed := slices.Clone(data)
			clear(harmed[span[0]:span[1]])
			write(harmed)
			expect(fmt.Sprint("zeros at ", span), path+" was overwritten")
		}
		write(data[:used/2])
		expect("cut", path+" was truncated")
		write(data)
		expect("rewritten", "<nil>")
		c.ok(os.Rename(path, path+".aside"))
		expect("moved", path+" was deleted")
		write(data)
		expect("copied", path+" was replaced")
		c.ok(os.Rename(path+".aside", path))
	}
	for _, path := range []string{database + "-journal", database + "-wal", filepath.Join(c.options(1).Dir, "00000000000000ff.seg")} {
		c.write(path, []byte("x"))
		expect("stray", path+" is not from this server")
		c.ok(os.Remove(path))
	}
	expect("at last", "<nil>")
}

func TestVerifyIgnoresOwnWork(t *testing.T) {
	slow.Test(t)
	c := newCluster(t)
	c.found(1)
	l, done := c.log(1), make(chan struct{})
	var asking sync.WaitGroup
	defer asking.Wait()
	defer close(done)
	asking.Go(func() {
		for !wait.Closed(done) && !t.Failed() {
			if err := errors.Join(l.VerifyPaths(t.Context()), l.VerifyEnds(t.Context()), l.VerifyAll(t.Context())); err != nil {
				t.Error(err)
			}
		}
	})
	for range 30 {
		c.put(segmentBytes / 10)
		c.put(100)
		c.ok(errors.Join(l.saveAll(t.Context()), l.Defragment(t.Context())))
	}
}

func TestLostWritesAreRecorded(t *testing.T) {
	slow.Test(t)
	const value = "an acknowledged value"
	cut := func(c *cluster, id uint64) {
		path, data := c.newestFile(id)
		c.write(path, data[:bytes.Index(data, []byte(value))])
	}
	for _, test := range []struct {
		name            string
		members, harmed uint64
		harm            func(c *cluster, id uint64)
		torn, lost      bool
	}{
		{name: "cut", members: 1, harmed: 1, harm: cut, lost: true},
		{name: "torn", members: 1, harmed: 1, harm: cut, torn: true},
		{name: "deleted", members: 1, harmed: 1, harm: func(c *cluster, id uint64) { c.ok(os.Remove(slices.Max(c.segments(id)))) }, lost: true},
		{name: "one member", members: 3, harmed: 1, harm: cut},
		{name: "all members", members: 3, harmed: 3, harm: cut, lost: true},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := newCluster(t)
			each := func(do func(id uint64)) {
				for id := range test.members {
					do(id + 1)
				}
			}
			put := func(text string) {
				end := c.putText(text)
				each(func(id uint64) { c.same(1, id, end) })
				each(c.close)
			}
			open := func() { each(func(id uint64) { c.open(id) }) }
			c.found(int(test.members))
			put("first")
			old := map[string][]byte{} // as a crash would leave them
			each(func(id uint64) { old[c.options(id).Database.Path] = c.read(c.options(id).Database.Path) })
			if path := datadir.Committed.Beside(c.options(1).Dir); test.torn {
				old[path] = c.read(path)
			}
			open()
			put(value)
			for path, data := range old {
				c.write(path, data)
			}
			each(func(id uint64) {
				path, data := c.newestFile(id)
				c.write(path, data[:len(data)-4096]) // without the stop note
				if id <= test.harmed {
					test.harm(c, id)
				}
			})
			for _, want := range []bool{test.lost, false} { // an accepted loss does not come back
				open()
				note := filepath.Join(filepath.Dir(c.options(1).Database.Path), "lost-v1")
				if _, err := os.Stat(note); want && test.members == 1 && err != nil {
					t.Fatalf("the only voter serves reads before it has recorded the loss: %v", err)
				}
				put("later")
				if got := os.Remove(note) == nil; got != want {
					t.Fatalf("a loss is recorded: %t, want %t", got, want)
				}
			}
		})
	}
}
