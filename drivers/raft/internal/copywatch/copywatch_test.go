package copywatch

import (
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestActive(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		var w Watcher
		open := func(name string) *os.File {
			f, err := os.Create(filepath.Join(dir, name))
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { f.Close() })
			return f
		}
		after := func(d time.Duration, want bool, why string) {
			t.Helper()
			time.Sleep(d) // on synctest's clock
			if got := w.Active(); got != want {
				t.Fatalf("%s: Active is %v", why, got)
			}
		}
		own := open("a")
		after(0, false, "nothing is watched")
		if err := w.Add(dir, func(name string) bool { return name != "other" }); err != nil {
			t.Fatal(err)
		}
		defer w.Close()
		own.Close()
		open("other")
		after(0, false, "the owner uses its files")

		a, b := open("a"), open("b")
		a.Close()
		after(0, true, "one of two files is open")
		open("b").Close()
		after(0, true, "a second reader came and went")
		after(2*Pause, true, "it is still open")
		b.Close()
		after(0, true, "it was just closed")
		after(Pause-1, true, "the next file may come")
		after(1, false, "the copy is over")

		open("a")
		after(0, true, "a file is open")
		after(Longest, false, "it is never closed")
		open("b")
		w.Reset()
		after(0, false, "it was the owner")
	})
}

// If the inotify queue overflows, the watcher may miss that a file was opened. It must then assume that a program is copying the files.
func TestLostEvents(t *testing.T) {
	text, err := os.ReadFile("/proc/sys/fs/inotify/max_queued_events")
	queue, parseErr := strconv.Atoi(strings.TrimSpace(string(text)))
	if err := errors.Join(err, parseErr); err != nil {
		t.Fatal(err)
	}
	simtime.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		var w Watcher
		if err := w.Add(dir, func(string) bool { return false }); err != nil {
			t.Fatal(err)
		}
		defer w.Close()
		for range queue/2 + 1 { // each round queues an open and a close
			if err := os.WriteFile(filepath.Join(dir, "other"), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if !w.Active() {
			t.Error("Active is false after an overflow")
		}
		if time.Sleep(Pause); w.Active() {
			t.Error("Active stays true after an overflow")
		}
	})
}

// Many watchers take one inotify instance. Each sees only its own directory, whoever reads the events.
func TestWatchersShareInstance(t *testing.T) {
	instances := func() (n int) {
		files, _ := filepath.Glob("/proc/self/fd/*")
		for _, f := range files {
			if target, _ := os.Readlink(f); target == "anon_inode:inotify" {
				n++
			}
		}
		return n
	}
	var first, twin, other Watcher
	dir := t.TempDir()
	for w, dir := range map[*Watcher]string{&first: dir, &twin: dir, &other: t.TempDir()} {
		if err := w.Add(dir, func(string) bool { return true }); err != nil {
			t.Fatal(err)
		}
	}
	if n := instances(); n != 1 {
		t.Errorf("three watchers have %d instances", n)
	}
	if err := twin.Close(); err != nil {
		t.Fatal(err)
	}
	f, err := os.Create(filepath.Join(dir, "a"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if other.Active() {
		t.Error("a watcher has seen a file of another directory")
	}
	if other.Reset(); !first.Active() {
		t.Error("a watcher has lost its event to another")
	}
	if err := errors.Join(first.Close(), other.Close()); err != nil || instances() != 0 {
		t.Errorf("after Close: %v, and %d instances", err, instances())
	}
}
