package syncdir

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/standin"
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
		if err := MkdirAll(c[0]); err != nil {
			t.Error(err)
		}
		for _, made := range c[1:] {
			if !survives(filepath.Join(root, made)) {
				t.Errorf("MkdirAll(%q) did not sync %s", c[0], made)
			}
		}
	}
	for _, bad := range []string{"", "file", "file/a", "dangling", "dangling/a"} {
		if MkdirAll(bad) == nil {
			t.Errorf("MkdirAll(%q) succeeded", bad)
		}
	}
}
