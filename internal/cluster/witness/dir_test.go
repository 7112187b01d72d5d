package witness

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/kit/standin"
)

func wantOutcome(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got the error %v, want %v", got, want)
	}
}

func wantNoVerdict(t *testing.T, err error, says string) {
	t.Helper()
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrExist) || !strings.Contains(fmt.Sprint(err), says) {
		t.Errorf("got %v, want an error with %q that says nothing about the object", err, says)
	}
}

// A stand-in applies to one goroutine, so the tests that have one call create instead of Create.
func TestDirHasOneCreator(t *testing.T) {
	const creators, objects = 6, 10
	for name, withoutLinks := range map[string]int{"links": 0, "no links": creators, "mixed": creators / 2} {
		t.Run(name, func(t *testing.T) {
			d := NewDir(t.TempDir())
			var wins [objects]atomic.Int32
			var all sync.WaitGroup
			create := func(t *testing.T) {
				for i := range objects {
					object := fmt.Sprint("a/b/", i)
					err := d.create(t.Context(), object, []byte(t.Name()))
					if err == nil {
						wins[i].Add(1)
					} else {
						wantOutcome(t, err, fs.ErrExist)
					}
					got, unread := d.Read(t.Context(), object)
					if unread != nil || len(got) != len(t.Name()) || (string(got) == t.Name()) != (err == nil) {
						t.Errorf("after the outcome %v, read %q, %v", err, got, unread)
					}
				}
			}
			for c := range creators {
				all.Go(func() {
					t.Run(fmt.Sprint(c), func(t *testing.T) {
						if c < withoutLinks {
							standin.NoHardLinks(t, []syscall.Errno{syscall.EPERM, syscall.EOPNOTSUPP, syscall.ENOSYS}[c%3])
						}
						create(t)
					})
				})
			}
			all.Wait()
			left, err := os.ReadDir(filepath.Join(d.root, "a/b"))
			if errors.Is(err, fs.ErrNotExist) {
				t.Skip("no creator has run")
			}
			for i := range wins {
				if n := wins[i].Load(); n != 1 || len(left) != objects {
					t.Errorf("object %d has %d creators, and the folder has %v", i, n, left)
				}
			}
		})
	}
}

func TestDirRoot(t *testing.T) {
	ctx, share := t.Context(), filepath.Join(t.TempDir(), "share")
	d := NewDir(share + "/witness/")
	wantNoVerdict(t, d.Make(ctx), "mounted")
	wantOutcome(t, os.Mkdir(share, 0o700), nil)
	wantNoVerdict(t, d.Create(ctx, "a/1", nil), "mounted")
	_, err := d.Read(ctx, "a/1")
	wantNoVerdict(t, err, "mounted")

	wantOutcome(t, errors.Join(d.Make(ctx), d.Make(ctx)), nil)
	_, err = d.Read(ctx, "a/1")
	wantOutcome(t, err, fs.ErrNotExist)
	wantOutcome(t, d.Create(ctx, "a/1", nil), nil)
	wantOutcome(t, d.Create(ctx, "a/1", nil), fs.ErrExist)
	wantOutcome(t, d.Create(ctx, "../1", nil), fs.ErrInvalid)
}

func TestDirWithStrangeFiles(t *testing.T) {
	ctx, d := t.Context(), NewDir(t.TempDir())
	wantOutcome(t, d.Create(ctx, "a/large", make([]byte, MaxRecord+1)), nil)
	for name, says := range map[string]string{"a/large": "more than", "a/large/1": "not a directory", "a": innerFile} {
		_, err := d.Read(ctx, name)
		wantNoVerdict(t, err, says)
	}
	wantNoVerdict(t, d.Create(ctx, "a/large/1", nil), "not a directory")
	wantNoVerdict(t, NewDir(d.root+"/a/large").Make(ctx), "not a directory")
}

func TestDirDoesNotFallBackAfterUnknownOutcome(t *testing.T) {
	d := NewDir(t.TempDir())
	standin.NoHardLinks(t, syscall.EIO)
	wantOutcome(t, d.create(t.Context(), "1", nil), syscall.EIO)
}

func TestDirIsDurableAndShared(t *testing.T) {
	share, err := filepath.EvalSymlinks(t.TempDir())
	wantOutcome(t, errors.Join(err, os.Chmod(share, 0o770)), nil)
	defer syscall.Umask(syscall.Umask(0o077))
	survives := standin.PowerCut(t)
	d := NewDir(share + "/w")
	wantOutcome(t, errors.Join(d.makeRoot(), d.create(t.Context(), "a/b/1", nil)), nil)
	for name, want := range map[string]fs.FileMode{"w": 0o770, "w/a": 0o770, "w/a/b": 0o770, "w/a/b/1": 0o644} {
		path := filepath.Join(share, name)
		info, err := os.Stat(path)
		wantOutcome(t, err, nil)
		if info.Mode().Perm() != want || !survives(path) {
			t.Errorf("%s has the mode %v, want %v; durable: %t", name, info.Mode(), want, survives(path))
		}
	}
}

func TestHangingCallsAreBounded(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		d, mended := NewDir(t.TempDir()), make(chan struct{})
		var stuck atomic.Int32
		for range 2 * maxCalls {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err := d.running.run(ctx, func() ([]byte, error) {
				stuck.Add(1)
				<-mended
				return nil, nil
			})
			cancel()
			wantOutcome(t, err, context.DeadlineExceeded)
		}
		if n := stuck.Load(); n != maxCalls {
			t.Errorf("%d calls hang, want %d", n, maxCalls)
		}
		close(mended)
		wantOutcome(t, d.Create(t.Context(), "1", nil), nil)
	})
}
