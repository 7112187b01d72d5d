package disk

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/kit/standin"
)

func TestMkdirAll(t *testing.T) {
	root, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(root)
	if err := errors.Join(os.MkdirAll("x/y", 0o700), os.Symlink("x/y", "link"), os.Symlink("none", "dangling"), os.WriteFile("file", nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	survives := standin.PowerCut(t)
	for _, c := range [][]string{{"a", "a"}, {"b//c/", "b", "b/c"}, {root + "/d/./e", "d", "d/e"}, {"link/../f", "x/f"}, {"."}} {
		if err := MkdirAllSynced(c[0]); err != nil {
			t.Error(err)
		}
		for _, made := range c[1:] {
			if !survives(filepath.Join(root, made)) {
				t.Errorf("MkdirAll(%q) did not sync %s", c[0], made)
			}
		}
	}
	for _, bad := range []string{"", "file", "file/a", "dangling", "dangling/a"} {
		if MkdirAllSynced(bad) == nil {
			t.Errorf("MkdirAll(%q) succeeded", bad)
		}
	}
}

// A process that was killed, or another program, may have made the path without syncing it.
func TestExistingDirectoryIsSynced(t *testing.T) {
	for name, mkdir := range map[string]func(string) error{
		"Mkdir":        MkdirSynced,
		"MkdirAll":     MkdirAllSynced,
		"MkdirAllLike": func(dir string) error { return MkdirAllSyncedLike(dir, ".") },
	} {
		for _, dir := range []string{"a/b", "a/b/new", "link"} {
			t.Run(name+" "+dir, func(t *testing.T) {
				root, err := filepath.EvalSymlinks(t.TempDir())
				if err != nil {
					t.Fatal(err)
				}
				t.Chdir(root)
				if err := errors.Join(os.MkdirAll("a/b", 0o700), os.Symlink("a/b", "link")); err != nil {
					t.Fatal(err)
				}
				survives := standin.PowerCut(t)
				if err := mkdir(dir); err != nil {
					t.Fatal(err)
				}
				for _, path := range []string{root, root + "/a", root + "/a/b"} {
					if !survives(path) {
						t.Errorf("%s would not survive a power cut", path)
					}
				}
			})
		}
	}
}
