package remedy

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
)

func TestPermitNamesTheObstacle(t *testing.T) {
	const nobody = 65534
	top, err := os.MkdirTemp("/tmp", "permit") // another user may be unable to enter TMPDIR
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(top) })
	closed, link := filepath.Join(top, "closed"), filepath.Join(top, "link")
	inner := filepath.Join(closed, "a", "b")
	if err := errors.Join(os.Chmod(top, 0o755), os.MkdirAll(inner, 0o700), os.Symlink(inner, link), os.Chmod(closed, 0)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.Chmod(closed, 0o700) })
	if os.Getuid() == 0 { // root enters every directory
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		syscall.Setfsuid(nobody)
		defer syscall.Setfsuid(0)
	}
	if _, err := os.Stat(top); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		step           Step
		path, obstacle string
	}{{Permit(inner, nil), inner, closed}, {Permit(link, nil), link, link}, {PermitFile(ToRead, inner+"/key"), inner + "/key", closed}} {
		if c.step.Words.String() != "namei -l "+c.path || !strings.HasSuffix(c.step.Note, "enter "+c.obstacle) {
			t.Errorf("%s: got %+v", c.path, c.step)
		}
	}
	if step := Permit(top+"/new", nil); step.Words[0] != "namei" {
		t.Errorf("a missing directory gets %+v", step)
	}
}

func TestPermitCanBePasted(t *testing.T) {
	dir, link := t.TempDir(), filepath.Join(t.TempDir(), "a link")
	file := filepath.Join(dir, "file")
	if err := errors.Join(os.WriteFile(file, nil, 0), os.Symlink(dir, link)); err != nil {
		t.Fatal(err)
	}
	for want, step := range map[fs.FileMode]Step{
		0o600: Permit(link, nil), 0o400: PermitFile(ToRead, file),
	} {
		err := errors.Join(os.Chmod(file, 0), exec.Command("sh", "-c", step.Words.String()).Run())
		if info, _ := os.Stat(file); err != nil || info.Mode() != want {
			t.Errorf("%s: got the mode %v and %v", step.Words, info.Mode(), err)
		}
	}
}
