package remedy

import (
	"errors"
	"io/fs"
	"os"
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
	const all = " and everything in it"
	for _, c := range []struct {
		step          Step
		target, value string
	}{
		{Permit(inner, nil), closed, "enter " + closed + ", and read and write " + inner + all},
		{Permit(link, nil), closed, "enter " + closed + ", and read and write " + link + all},
		{Permit(top, &fs.PathError{Path: inner}), closed, "enter " + closed + ", and read and write " + top + all},
		{Permit(closed, &fs.PathError{Path: inner}), closed, "read and write " + closed + all},
		{Permit(top+"/new", nil), top + "/new", "create " + top + "/new"},
		{PermitFile(ToRead, inner), closed, "enter " + closed + ", and read " + inner},
	} {
		if c.step.Target != c.target || c.step.Value != c.value {
			t.Errorf("got %+v, want the target %s and the value %q", c.step, c.target, c.value)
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
