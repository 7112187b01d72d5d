package backup

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// namespaceEnv is set in the child process of inMountNamespace. The variable's value is the name of the test.
const namespaceEnv = "KEELSON_BACKUP_NAMESPACE"

// inMountNamespace reruns the calling test in a child process with private mounts. It returns true in the child.
// It needs root or user namespaces.
func inMountNamespace(t *testing.T) bool {
	t.Helper()
	if os.Getenv(namespaceEnv) == t.Name() {
		if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
			t.Fatalf("make the mounts private: %v", err)
		}
		return true
	}
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.v", "-test.timeout=10m")
	cmd.Env = append(os.Environ(), namespaceEnv+"="+t.Name())
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	if os.Geteuid() != 0 {
		cmd.SysProcAttr.Cloneflags |= syscall.CLONE_NEWUSER
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Getuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Getgid(), Size: 1}}
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("in a mount namespace (needs root or user namespaces): %v\n%s", err, out)
	}
	return false
}

// TestFullDisk checks that a full backup disk affects only new backups. The last good backup must stay, with no partial backup
// next to it. Backups must resume when there is space again.
func TestFullDisk(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=2m"); err != nil {
		t.Fatalf("mount a tmpfs: %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(dir, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	p := place{target: destination.NewReadDir(dir), flags: []string{"--backup-to=" + dir}}
	n := start(t, launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s", "--backup-keep=1")})
	await.Until(t, "a backup", func() bool { return n.metric(t, made) >= 1 })
	stop := load(t, n)
	await.Until(t, "two failed backups", func() bool { return n.metric(t, failed) >= 2 })
	stop()
	if all := p.validBackups(t); len(all) != 1 {
		t.Errorf("found %+v, want the last good one", all)
	}
	if n.metric(t, "keelson_backup_last_result") != 0 || n.metric(t, "keelson_backup_last_success_timestamp_seconds") == 0 {
		t.Error("the metrics lack the last failure or the time of the last success")
	}
	if err := unix.Mount("tmpfs", dir, "tmpfs", unix.MS_REMOUNT, "size=512m"); err != nil {
		t.Fatal(err)
	}
	before := n.metric(t, made)
	await.Until(t, "another backup", func() bool { return n.metric(t, made) > before })
	p.validBackups(t)
}

// TestNoSpaceForSnapshot checks that the server refuses a snapshot that would fill the disk. The server must refuse because the store
// may be on the same disk. Backups must resume when there is space again.
func TestNoSpaceForSnapshot(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	temp := t.TempDir()
	if err := unix.Mount("tmpfs", temp, "tmpfs", 0, "size=1m"); err != nil {
		t.Fatalf("mount a tmpfs: %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(temp, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	p := directory(t)
	n := start(t, launch.Options{Flags: append(p.flags, "--snapshot-dir="+temp, "--backup-schedule=@every 1s")})
	await.Until(t, "a backup", func() bool { return n.metric(t, made) >= 1 })
	stop := load(t, n)
	await.Until(t, "the refusal of a backup for lack of space", func() bool { return strings.Contains(n.LogTail(), "not enough disk space") })
	stop()
	if n.metric(t, "keelson_backup_last_result") != 0 {
		t.Error("the metrics do not show the failure")
	}
	before := n.metric(t, made)
	if err := unix.Mount("tmpfs", temp, "tmpfs", unix.MS_REMOUNT, "size=64m"); err != nil {
		t.Fatal(err)
	}
	await.Until(t, "another backup", func() bool { return n.metric(t, made) > before })
	p.validBackups(t)
}
