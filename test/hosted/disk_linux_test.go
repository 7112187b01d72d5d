package hosted

import (
	"errors"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// diskEnv names a directory for the child process of TestDiskOfTheHost, which has private mounts. That needs root or user namespaces.
const diskEnv = "KEELSON_HOSTED_DISK"

func TestDiskOfTheHost(t *testing.T) {
	t.Parallel()
	dir := os.Getenv(diskEnv)
	if dir == "" {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
		cmd.Env = append(os.Environ(), diskEnv+"="+t.TempDir())
		cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS}
		if os.Geteuid() != 0 {
			cmd.SysProcAttr.Cloneflags |= syscall.CLONE_NEWUSER
			cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
			cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
		}
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("in a mount namespace: %v\n%s", err, out)
		}
		return
	}
	assert.OK(t, syscall.Mount("", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, ""))
	assert.OK(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=32m"))
	m := newMishap(t, 1, "--data-dir="+dir+"/data")
	m.create("red", "blue")
	m.mustPut(0, "red")
	m.mustPut(0, "blue")
	filler := dir + "/filler"
	if err := os.WriteFile(filler, make([]byte, 32<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("fill the disk: %v", err)
	}
	m.see("disk_full", "")
	m.wantWithheld("red")
	info, err := os.Stat(filler)
	assert.OK(t, err)
	assert.OK(t, os.Truncate(filler, info.Size()-2<<20))
	m.follow(m.see("disk_low", ""), m.repairing(remedy.ActionFreeSpace, dir+"/data/stores", func() error { return os.Remove(filler) }))
	m.seeEnd("disk_full", "")
	m.seeEnd("disk_low", "")
}
