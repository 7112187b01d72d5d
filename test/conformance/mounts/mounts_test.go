// Package mounts tests takeovers of data that are mounted without their directory, or lie on a small device.
// It needs root or user namespaces.
package mounts

import (
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcd34"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// namespaceEnv is set in the child process of inMountNamespace.
const namespaceEnv = "KEELSON_MOUNTS_NAMESPACE"

// inMountNamespace reruns the calling test in a child process with private mounts. It returns true in the child.
func inMountNamespace(t *testing.T) bool {
	if os.Getenv(namespaceEnv) == t.Name() {
		assert.OK(t, unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""))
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
	assert.OK(t, unix.Mount(path, path, "", unix.MS_BIND, ""))
	t.Cleanup(func() { assert.OK(t, unix.Unmount(path, unix.MNT_DETACH)) })
}

func TestKineFile(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	log := new(testlog.Log)
	run := func(file string) error {
		_, err := takeover.Run(await.Context(t), takeover.Options{File: file, Logger: log.Logger()})
		return err
	}
	d, link := kinetest.File(t), kinetest.File(t)
	d.Fill(t, 3)
	mount(t, d.File)
	advice := "Mount the whole directory " + filepath.Dir(d.File)
	assert.Fails(t, run(d.File), advice)
	assert.OK(t, os.Symlink(d.File, link.File))
	assert.Fails(t, run(link.File), advice)
	s, err := embed.Start(await.Context(t), embed.Config{Dir: filepath.Dir(d.File), Logger: log.Logger()})
	if assert.Fails(t, err, advice); err == nil {
		_ = s.Close()
	}
	d.Query(t, "DELETE FROM kine") // kine can still write

	// A mounted directory is fine. A store that exists beside a mounted file still opens, with a warning.
	d = kinetest.File(t)
	mount(t, filepath.Dir(d.File))
	assert.OK(t, run(d.File))
	assert.Fails(t, log.Has("is a mount point"), "lacks")
	mount(t, d.File)
	assert.OK(t, run(d.File))
	assert.OK(t, log.Has("is a mount point"))
	assert.Fails(t, takeover.Drop(await.Context(t), takeover.Options{File: d.File, Logger: log.Logger()}), "the only lasting copy")
	_, err = takeover.Run(await.Context(t), takeover.Options{File: d.File, FileOff: true, Logger: log.Logger()})
	assert.Fails(t, err, "the only lasting copy")

	// The container was replaced, and the store was lost with it.
	assert.OK(t, os.RemoveAll(d.File+takeover.Suffix))
	assert.Fails(t, run(d.File), "Mount the whole directory")
	_, err = takeover.Release(await.Context(t), takeover.Options{File: d.File, Logger: log.Logger()})
	assert.OK(t, err)
}

// TestMountedFileStaysCurrent loses the store with its container. The mounted file still has the writes.
func TestMountedFileStaysCurrent(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	d := &mountedFile{Database: kinetest.File(t), t: t, value: []byte("v")}
	d.Fill(t, 3)
	s, c := d.mustStart("keelson")
	assert.OK(t, c.Close(), s.Stop())
	mount(t, d.File)
	s, c = d.mustStart("keelson")
	etcdtest.Create(t, c, "/mounted", "v")
	assert.OK(t, c.Close(), s.Stop())

	assert.OK(t, os.RemoveAll(d.File+takeover.Suffix))
	if s, c = d.start("keelson"); c != nil || !strings.Contains(s.Output(), "Mount the whole directory") {
		t.Fatal("Keelson does not refuse to make a store that the next container would lose")
	}
	_, c = d.mustStart("kine")
	assert.Equal(t, etcdtest.Get(t, c, "/mounted"), "v")
}

// TestPlaceOfStoreIsTaken prepares a volume for the store alone. The takeover cannot rename its work directory to that place.
func TestPlaceOfStoreIsTaken(t *testing.T) {
	if !inMountNamespace(t) {
		return
	}
	for _, prepare := range []func(store string){
		func(store string) { mount(t, store) },
		func(store string) { assert.OK(t, os.Mkdir(filepath.Join(store, "lost+found"), 0o700)) },
		func(store string) { assert.OK(t, errors.Join(os.Remove(store), os.Symlink(t.TempDir(), store))) },
	} {
		d := kinetest.File(t)
		d.Fill(t, 3)
		assert.OK(t, os.Mkdir(d.File+takeover.Suffix, 0o700))
		prepare(d.File + takeover.Suffix)
		_, err := takeover.Run(await.Context(t), takeover.Options{File: d.File, Logger: slog.New(slog.DiscardHandler)})
		assert.Fails(t, err, "mount the whole directory "+filepath.Dir(d.File))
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
		err := restore.Adopt(await.Context(t), &o, slog.New(slog.DiscardHandler))
		if err == nil { // the mount has moved with etcd's files
			assert.OK(t, os.RemoveAll(filepath.Join(o.DataDir, "member")))
			assert.OK(t, os.Rename(filepath.Join(o.DataDir, datadir.AdoptedFrom), filepath.Join(o.DataDir, "member")))
		}
		if refused {
			assert.Fails(t, err, "Mount the whole directory")
		} else {
			assert.OK(t, err)
		}
	}
}
