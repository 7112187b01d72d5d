package destination

import (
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

	"github.com/keelson-io/keelson/test/kit/standin"
)

const smallLimit = 4096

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

func TestDirHasOneCreator(t *testing.T) {
	const creators, objects = 6, 10
	for name, withoutLinks := range map[string]int{"links": 0, "no links": creators, "mixed": creators / 2} {
		t.Run(name, func(t *testing.T) {
			d := NewWriteDir(t.TempDir())
			var wins [objects]atomic.Int32
			var all sync.WaitGroup
			create := func(t *testing.T) {
				for i := range objects {
					object := fmt.Sprint("a/b/", i)
					err := d.CreateObject(t.Context(), object, []byte(t.Name()))
					if err == nil {
						wins[i].Add(1)
					} else {
						wantOutcome(t, err, fs.ErrExist)
					}
					got, unread := d.ReadSmallObject(t.Context(), object, smallLimit)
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
			left, err := os.ReadDir(filepath.Join(d.path, "a/b"))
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

func TestCreateObjectNeedsTheDirectory(t *testing.T) {
	ctx, share := t.Context(), filepath.Join(t.TempDir(), "share")
	d := NewWriteDir(share + "/witness/")
	wantNoVerdict(t, d.MakeShared(), "mounted")
	wantOutcome(t, os.Mkdir(share, 0o700), nil)
	wantNoVerdict(t, d.CreateObject(ctx, "a/1", nil), "mounted")
	_, err := d.ReadSmallObject(ctx, "a/1", smallLimit)
	wantNoVerdict(t, err, "mounted")

	wantOutcome(t, errors.Join(d.MakeShared(), d.MakeShared()), nil)
	_, err = d.ReadSmallObject(ctx, "a/1", smallLimit)
	wantOutcome(t, err, fs.ErrNotExist)
	wantOutcome(t, d.CreateObject(ctx, "a/1", nil), nil)
	wantOutcome(t, d.CreateObject(ctx, "a/1", nil), fs.ErrExist)
	wantOutcome(t, d.CreateObject(ctx, "../1", nil), fs.ErrInvalid)
}

func TestCreateObjectAmongStrangeFiles(t *testing.T) {
	ctx, d := t.Context(), NewWriteDir(t.TempDir())
	wantOutcome(t, d.CreateObject(ctx, "a/large", make([]byte, smallLimit+1)), nil)
	for name, says := range map[string]string{"a/large": "more than", "a/large/1": "not a directory", "a": innerFile} {
		_, err := d.ReadSmallObject(ctx, name, smallLimit)
		wantNoVerdict(t, err, says)
	}
	wantNoVerdict(t, d.CreateObject(ctx, "a/large/1", nil), "not a directory")
	wantNoVerdict(t, NewWriteDir(d.path+"/a/large").MakeShared(), "not a directory")
}

func TestCreateObjectDoesNotFallBackAfterUnknownOutcome(t *testing.T) {
	d := NewWriteDir(t.TempDir())
	standin.NoHardLinks(t, syscall.EIO)
	wantOutcome(t, d.CreateObject(t.Context(), "1", nil), syscall.EIO)
}

func TestCreatedObjectIsDurableAndShared(t *testing.T) {
	share, err := filepath.EvalSymlinks(t.TempDir())
	wantOutcome(t, errors.Join(err, os.Chmod(share, 0o770)), nil)
	defer syscall.Umask(syscall.Umask(0o077))
	survives := standin.PowerCut(t)
	d := NewWriteDir(share + "/w")
	wantOutcome(t, errors.Join(d.MakeShared(), d.CreateObject(t.Context(), "a/b/1", nil)), nil)
	for name, want := range map[string]fs.FileMode{"w": 0o770, "w/a": 0o770, "w/a/b": 0o770, "w/a/b/1": 0o644} {
		path := filepath.Join(share, name)
		info, err := os.Stat(path)
		wantOutcome(t, err, nil)
		if info.Mode().Perm() != want || !survives(path) {
			t.Errorf("%s has the mode %v, want %v; durable: %t", name, info.Mode(), want, survives(path))
		}
	}
}
