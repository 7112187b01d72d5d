package destination

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/standin"
)

func TestDirObjects(t *testing.T) {
	path := filepath.Join(t.TempDir(), "place")
	wantObjects(t, NewWriteDir(path), "c/")
	if _, err := os.Stat(path); err == nil {
		t.Error("the listing created the directory")
	}
	testObjects(t, NewWriteDir(path))
	if left := fileNames(t, path); len(left) > 0 {
		t.Errorf("%q are left, want no empty folders", left)
	}
}

func TestDirObjectIsDurableAndPrivate(t *testing.T) {
	root, err := filepath.EvalSymlinks(t.TempDir())
	assert.OK(t, err)
	survives := standin.PowerCut(t)
	// PowerCut sees only this goroutine, and PutObject starts another.
	assert.OK(t, NewWriteDir(root+"/place").put(t.Context(), "a/b/1", []byte("x"), NewWatchdog(objectStall)))
	for _, name := range []string{"/place", "/place/a", "/place/a/b", "/place/a/b/1"} {
		if info, err := os.Stat(root + name); err != nil || info.Mode().Perm()&0o077 != 0 || !survives(root+name) {
			t.Errorf("%s is not private or not durable: %v, %v", name, info, err)
		}
	}
}

// The second name is what a killed server leaves: it removed the object and its folder, and synced nothing.
func TestDirRemovalIsDurable(t *testing.T) {
	for _, name := range []string{"a/1", "a/gone/1"} {
		t.Run(name, func(t *testing.T) {
			root, err := filepath.EvalSymlinks(t.TempDir())
			assert.OK(t, errors.Join(err, os.Mkdir(root+"/a", 0o700), os.WriteFile(root+"/a/1", nil, 0o600), os.WriteFile(root+"/a/2", nil, 0o600)))
			survives := standin.PowerCut(t)
			assert.OK(t, NewWriteDir(root).Remove(t.Context(), name))
			if !survives(root+"/a/2") || survives(root+"/"+name) {
				t.Error("the folder was not synced after the removal")
			}
		})
	}
}

// A server was killed when it had made the folders of an object, and had not synced them.
func TestDirSyncsTheFoldersOfAKilledUpload(t *testing.T) {
	root, err := filepath.EvalSymlinks(t.TempDir())
	assert.OK(t, errors.Join(err, os.MkdirAll(root+"/place/a/b", 0o700)))
	survives := standin.PowerCut(t)
	assert.OK(t, NewWriteDir(root+"/place").put(t.Context(), "a/b/1", []byte("x"), NewWatchdog(objectStall)))
	for _, name := range []string{"/place", "/place/a", "/place/a/b"} {
		if !survives(root + name) {
			t.Errorf("%s is not durable", name)
		}
	}
}

// TestDirThatIsNoPlace checks that a place which cannot be read never looks empty.
func TestDirThatIsNoPlace(t *testing.T) {
	root := t.TempDir()
	assert.OK(t, errors.Join(
		os.WriteFile(root+"/file", nil, 0o600), os.Symlink(root+"/unmounted", root+"/link"),
		os.Mkdir(root+"/a", 0o700), os.WriteFile(root+"/a/c", nil, 0o600),
		os.Mkdir(root+"/b", 0o700), os.Symlink(root+"/unmounted", root+"/b/c"),
	))
	for name, says := range map[string]string{
		"unmounted/place": "unmounted is missing", "link/place": "link is missing", "link": "is a link", "link/": "is a link", "b": "is a link",
		"file": "not a directory", "file/place": "not a directory", "a": "not a directory",
	} {
		d := NewWriteDir(root + "/" + name)
		if _, err := objectNames(t, d, "c/"); !strings.Contains(fmt.Sprint(err), says) || errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s: the listing returned %v, want %q", name, err, says)
		}
		if err := d.PutObject(t.Context(), "c/1", nil); err == nil {
			t.Errorf("%s took an object", name)
		}
	}
	if _, err := os.Stat(root + "/unmounted"); err == nil {
		t.Error("a parent was created")
	}
}

func TestDirLeftovers(t *testing.T) {
	path := t.TempDir()
	d := NewWriteDir(path)
	for _, folder := range []string{"old", "young", "locked"} {
		f, err := d.createPart("c/" + folder + "/1")
		assert.OK(t, err)
		defer f.Close()
		if folder != "young" {
			assert.OK(t, os.Chtimes(f.Name(), time.Time{}, time.Now().Add(-2*leftoverAge)))
		}
		if folder != "locked" {
			assert.OK(t, f.Close())
		}
	}
	for _, c := range []struct {
		by   *Directory
		left string
	}{{NewReadDir(path), "[locked old young]"}, {d, "[locked young]"}} {
		wantObjects(t, c.by, "c/")
		if got := fmt.Sprint(fileNames(t, path+"/c")); got != c.left {
			t.Errorf("got folders %s, want %s", got, c.left)
		}
	}
}

func TestDirFailedPutLeavesNothing(t *testing.T) {
	path := t.TempDir()
	d := NewWriteDir(path)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := d.put(ctx, "c/1", []byte("x"), NewWatchdog(objectStall)); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want context.Canceled", err)
	}
	if err := d.PutObject(t.Context(), "c/"+strings.Repeat("n", 300), []byte("x")); err == nil {
		t.Error("a name was taken that is too long for a file")
	}
	if left := fileNames(t, path); len(left) > 0 {
		t.Errorf("%q are left", left)
	}
}

// TestDirPutsBesideRemovals checks that the removal of empty folders fails neither a put nor a listing.
func TestDirPutsBesideRemovals(t *testing.T) {
	d := NewWriteDir(t.TempDir())
	var all sync.WaitGroup
	for i := range 3 {
		all.Go(func() {
			name := fmt.Sprint("c/a/", i)
			for range 10 {
				_, err := objectNames(t, d, "c/")
				if err = errors.Join(err, d.PutObject(t.Context(), name, nil), d.RemoveObject(t.Context(), name)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	all.Wait()
}

func TestRoomBeside(t *testing.T) {
	for _, c := range []struct {
		store string
		free  float64
		fits  bool
	}{
		{"same", marginAtLeast + 100, true}, {"same", marginAtLeast + 99, false},
		{"other", 100, true}, {"other", 99, false}, {"missing", 100, true},
	} {
		err := roomBeside(Need{"backups", 100}, []string{c.store}, func(dir string) (volume, error) {
			switch dir {
			case "other":
				return volume{id: 2}, nil
			case "missing":
				return volume{}, fs.ErrNotExist
			}
			return volume{id: 1, free: c.free}, nil
		})
		if (err == nil) != c.fits || err != nil && !errors.Is(err, ErrNoRoom) {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}
