package owner

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/test/kit/assert"
)

const uid, gid = 4321, 4322

// foreignDir returns a directory of another user, who cannot enter its parent.
func foreignDir(t *testing.T, mode fs.FileMode) string {
	if os.Geteuid() != 0 {
		t.Skip("only root can create files for another user")
	}
	dir := t.TempDir()
	assert.OK(t, errors.Join(os.Chmod(filepath.Dir(dir), 0o700), os.Chown(dir, uid, gid), os.Chmod(dir, mode)))
	return dir
}

func wantOwner(t *testing.T, path string, user, group uint32) {
	t.Helper()
	var s syscall.Stat_t
	assert.OK(t, syscall.Lstat(path, &s))
	if s.Uid != user || s.Gid != group {
		t.Errorf("%s belongs to %d:%d, want %d:%d", path, s.Uid, s.Gid, user, group)
	}
}

// createAll creates one entry in each way, and returns the paths.
func createAll(t *testing.T, dir string) []string {
	t.Helper()
	assert.OK(t, Mkdir(dir+"/dir/", 0o700))
	assert.OK(t, WriteFile(dir+"/dir/file", []byte("longer"), 0o600))
	assert.OK(t, WriteFile(dir+"/dir/file", []byte("new"), 0o600))
	if text, _ := os.ReadFile(dir + "/dir/file"); string(text) != "new" {
		t.Errorf("the file has %q", text)
	}
	temp, err := CreateTemp(dir, "a*.part")
	assert.OK(t, errors.Join(err, temp.Close()))
	if _, err := OpenFile(temp.Name(), os.O_CREATE|os.O_EXCL, 0o600); !errors.Is(err, fs.ErrExist) || !errors.Is(Mkdir(dir+"/dir", 0o700), fs.ErrExist) {
		t.Errorf("a taken name gives %v", err)
	}
	return []string{dir + "/dir", dir + "/dir/file", temp.Name()}
}

func TestCommandCreatesForTheOwner(t *testing.T) {
	dir := foreignDir(t, 0o700)
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	groups, _ := unix.Getgroups()
	assert.OK(t, unix.Setgroups([]int{7}))
	defer unix.Setgroups(groups)
	end := BeginCommand()
	for _, path := range createAll(t, dir) {
		wantOwner(t, path, uid, gid)
	}
	if warning := end(); warning != "" {
		t.Error(warning)
	}
	assert.OK(t, os.Mkdir(dir+"/later", 0o700))
	wantOwner(t, dir+"/later", 0, 0)
	if now, _ := unix.Getgroups(); !slices.Equal(now, []int{7}) {
		t.Errorf("the thread has the groups %v", now)
	}
}

func TestRootKeepsItsFiles(t *testing.T) {
	paths := createAll(t, foreignDir(t, 0o700)) // as a server
	sticky, own := foreignDir(t, 0o777|fs.ModeSticky), t.TempDir()
	assert.OK(t, os.Chown(own, 0, gid))
	defer BeginCommand()()
	for _, path := range slices.Concat(paths, createAll(t, sticky), createAll(t, own)) {
		wantOwner(t, path, 0, 0)
	}
}

func TestLinksLeadNowhere(t *testing.T) {
	for name, link := range map[string]func(string, string) error{"symbolic": os.Symlink, "hard": os.Link} {
		dir, outside := foreignDir(t, 0o700), filepath.Join(t.TempDir(), "secret")
		path := dir + "/link"
		assert.OK(t, errors.Join(os.Chmod(filepath.Dir(dir), 0o755), os.WriteFile(outside, []byte("secret"), 0o600), link(outside, path)))
		end := BeginCommand()
		assert.OK(t, WriteFile(dir+"/model", nil, 0o644))
		for i, err := range []error{WriteFile(path, nil, 0o600), Give(path), GiveLike(path, dir), Match(path, "model"), Replace(path, "model")} {
			if !errors.Is(err, errLinked) {
				t.Errorf("call %d on a %s link: got %v", i, name, err)
			}
		}
		assert.OK(t, os.Symlink(filepath.Dir(outside), dir+"/folder"))
		assert.OK(t, Give(dir+"/folder/secret"))
		assert.OK(t, os.Symlink(outside+".new", dir+"/dangling"))
		if err := WriteFile(dir+"/dangling", nil, 0o600); err == nil {
			t.Error("a link has led to a new file in root's directory")
		}
		end()
		wantOwner(t, outside, 0, 0)
		if info, _ := os.Stat(outside); info.Size() != 6 || info.Mode() != 0o600 {
			t.Errorf("a %s link has left the size %d and the mode %v", name, info.Size(), info.Mode())
		}
	}
}

func TestRootOpensItsLeftover(t *testing.T) {
	path := foreignDir(t, 0o700) + "/old"
	assert.OK(t, os.WriteFile(path, []byte("longer"), 0o600))
	defer BeginCommand()()
	assert.OK(t, WriteFile(path, []byte("new"), 0o600))
	if text, _ := os.ReadFile(path); string(text) != "new" {
		t.Errorf("the file has %q", text)
	}
}

// without runs fn on a thread that lacks some of root's capabilities.
func without(t *testing.T, capabilities uint32, fn func()) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	header := &unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var all [2]unix.CapUserData
	assert.OK(t, unix.Capget(header, &all[0]))
	fewer := all
	fewer[0].Effective &^= capabilities
	assert.OK(t, unix.Capset(header, &fewer[0]))
	defer unix.Capset(header, &all[0])
	fn()
}

func TestWarnsIfRootCannotActForTheOwner(t *testing.T) {
	dir := foreignDir(t, 0o777)
	end := BeginCommand()
	without(t, 1<<unix.CAP_SETUID, func() {
		for _, path := range createAll(t, dir) {
			wantOwner(t, path, 0, 0)
		}
	})
	if warning := end(); !strings.Contains(warning, dir+"/dir/ could not be created for the user 4321") {
		t.Errorf("got the warning %q", warning)
	}
}

func TestChangesOfExistingFiles(t *testing.T) {
	dir, own := foreignDir(t, 0o700), t.TempDir()
	for _, path := range []string{dir + "/given", own + "/old", own + "/matched", own + "/replacement", own + "/like"} {
		assert.OK(t, os.WriteFile(path, nil, 0o600))
	}
	assert.OK(t, errors.Join(os.Chown(own+"/old", uid, gid), os.Chmod(own+"/old", 0o640), os.Mkdir(own+"/empty", 0o700)))
	assert.OK(t, errors.Join(Give(dir+"/given"), Match(own+"/matched", "old"), Replace(own+"/replacement", "old"), GiveLike(own+"/like", dir)))
	assert.OK(t, errors.Join(GiveEmptyLike(own+"/empty", dir), GiveEmptyLike(own, dir)))
	wantOwner(t, own, 0, 0)
	for path, mode := range map[string]fs.FileMode{dir + "/given": 0o600, own + "/matched": 0o600, own + "/replacement": 0o640, own + "/like": 0o600, own + "/empty": 0o700} {
		wantOwner(t, path, uid, gid)
		if info, _ := os.Stat(path); info.Mode().Perm() != mode {
			t.Errorf("%s has the mode %v, want %v", path, info.Mode(), mode)
		}
	}
}
