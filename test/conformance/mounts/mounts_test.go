// Package mounts tests takeovers of data that are mounted without their directory. It needs root or user namespaces.
package mounts

import (
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/restore"
	"github.com/keelson-io/keelson/test/etcd34"
	kt "github.com/keelson-io/keelson/test/kinetest"
)

// namespaceEnv is set in the child process of inMountNamespace.
const namespaceEnv = "KEELSON_MOUNTS_NAMESPACE"

// inMountNamespace reruns the calling test in a child process with private mounts. It returns true in the child.
func inMountNamespace(t *testing.T) bool {
	if os.Getenv(namespaceEnv) == t.Name() {
		kt.OK(t, unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""))
		return true
	}
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.timeout=5m")
	cmd.Env = append(os.Environ(), namespaceEnv+"="+t.Name())
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	if os.Geteuid() != 0 {
		cmd.SysProcAttr.Cloneflags |= syscall.CLONE_NEWUSER
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("in a mount namespace (needs root or user namespaces): %v\n%s", err, out)
	}
	return false
}

// mount makes path a mount point. The mount has the same device as its parent, so only the kernel's list of mounts shows it.
func mount(t *testing.T, path string) {
	kt.OK(t, unix.Mount(path, path, "", unix.MS_BIND, ""))
	t.Cleanup(func() { kt.OK(t, unix.Unmount(path, unix.MNT_DETACH)) })
}

func TestKineFile(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	log := new(kt.Log)
	run := func(file string) error {
		_, err := takeover.Run(kt.Context(t), takeover.Options{File: file, Logger: log.Logger()})
		return err
	}
	d, link := kt.File(t), kt.File(t)
	d.Fill(t, 3)
	mount(t, d.File)
	advice := "Mount the whole directory " + filepath.Dir(d.File)
	kt.Fails(t, run(d.File), advice)
	kt.OK(t, os.Symlink(d.File, link.File))
	kt.Fails(t, run(link.File), advice)
	s, err := embed.Start(kt.Context(t), embed.Config{Dir: filepath.Dir(d.File), Logger: log.Logger()})
	if kt.Fails(t, err, advice); err == nil {
		_ = s.Close()
	}
	d.Query(t, "DELETE FROM kine") // kine can still write

	// A mounted directory is fine. A store that exists beside a mounted file still opens, with a warning.
	d = kt.File(t)
	mount(t, filepath.Dir(d.File))
	kt.OK(t, run(d.File))
	kt.Fails(t, log.Has("is a mount point"), "lacks")
	mount(t, d.File)
	kt.OK(t, run(d.File))
	kt.OK(t, log.Has("is a mount point"))
	kt.Fails(t, takeover.Drop(kt.Context(t), takeover.Options{File: d.File, Logger: log.Logger()}), "the only lasting copy")

	// The container was replaced, and the store was lost with it.
	kt.OK(t, os.RemoveAll(d.File+takeover.Suffix))
	kt.Fails(t, run(d.File), "Mount the whole directory")
	_, err = takeover.Release(kt.Context(t), takeover.Options{File: d.File, Logger: log.Logger()})
	kt.OK(t, err)
}

// TestPlaceOfStoreIsTaken prepares a volume for the store alone. The takeover cannot rename its work directory to that place.
func TestPlaceOfStoreIsTaken(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	for _, prepare := range []func(store string){
		func(store string) { mount(t, store) },
		func(store string) { kt.OK(t, os.Mkdir(filepath.Join(store, "lost+found"), 0o700)) },
		func(store string) { kt.OK(t, errors.Join(os.Remove(store), os.Symlink(t.TempDir(), store))) },
	} {
		d := kt.File(t)
		d.Fill(t, 3)
		kt.OK(t, os.Mkdir(d.File+takeover.Suffix, 0o700))
		prepare(d.File + takeover.Suffix)
		_, err := takeover.Run(kt.Context(t), takeover.Options{File: d.File, Logger: slog.New(slog.DiscardHandler)})
		kt.Fails(t, err, "mount the whole directory "+filepath.Dir(d.File))
		d.Query(t, "DELETE FROM kine") // kine can still write
	}
}

func TestEtcdDirectory(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	for path, refused := range map[string]bool{".": false, "member/wal": false, "member": true, "member/snap": true, "member/snap/db": true} {
		o := config.Default()
		o.DataDir = etcd34.Dir(t, "v2-deleted")
		o.EnsureDefaults()
		mount(t, filepath.Join(o.DataDir, path))
		err := restore.Adopt(kt.Context(t), &o, slog.New(slog.DiscardHandler))
		if err == nil { // the mount has moved with etcd's files
			kt.OK(t, os.RemoveAll(filepath.Join(o.DataDir, "member")))
			kt.OK(t, os.Rename(filepath.Join(o.DataDir, restore.AdoptedFrom), filepath.Join(o.DataDir, "member")))
		}
		if refused {
			kt.Fails(t, err, "Mount the whole directory")
		} else {
			kt.OK(t, err)
		}
	}
}
