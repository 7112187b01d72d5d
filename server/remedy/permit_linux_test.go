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
	for path, step := range map[string]Step{inner: Permit(inner, nil), link: Permit(link, nil), inner + "/key": PermitFile(ToRead, inner+"/key")} {
		if step.Words.String() != "namei -l "+path || !strings.HasSuffix(step.Note, "enter "+closed) {
			t.Errorf("%s: got %+v", path, step)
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
		0o600: Permit(link, nil), 0o400: PermitFile(ToRead, file), 0o555: PermitFile(ToExecute, file),
	} {
		err := errors.Join(os.Chmod(file, 0), exec.Command("sh", "-c", step.Words.String()).Run())
		if info, _ := os.Stat(file); err != nil || info.Mode() != want {
			t.Errorf("%s: got the mode %v and %v", step.Words, info.Mode(), err)
		}
	}
}

func TestUnitHidesHome(t *testing.T) {
	plan := Do(Step{Action: ActionPermit, Target: "/home", Value: "enter /home"})
	for service, want := range map[string]bool{"keelson": true, "": false} {
		if text := plan.At(Site{Service: service}).String(); strings.Contains(text, "ProtectHome") != want || strings.Contains(text, "enter") == want {
			t.Errorf("with the service %q: got %s", service, text)
		}
	}
}
