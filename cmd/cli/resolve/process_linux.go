package resolve

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"
)

func ownerOf(info fs.FileInfo) int { return int(info.Sys().(*syscall.Stat_t).Uid) }

// open opens a path inside the process's root directory, and as the process's user. So a server cannot make the caller use a key or
// a password that the server itself could not read.
func (p *process) open(path string, flags int) (f *os.File, _ error) {
	root, err := os.OpenRoot(filepath.Join(p.dir, "root"))
	if err != nil {
		return nil, err
	}
	defer root.Close()
	err = p.asUser(func() (err error) {
		f, err = openInRoot(root, path, flags)
		return err
	})
	return f, err
}

// asUser calls do with the file permissions of the process's user. Goroutines that do starts keep the caller's permissions.
func (p *process) asUser(do func() error) (err error) {
	if p.uid == os.Geteuid() {
		return do()
	}
	var running sync.WaitGroup
	running.Go(func() {
		runtime.LockOSThread() // never unlocked, so no other goroutine gets this thread
		if err = p.lendUserToThread(); err == nil {
			err = do()
		}
	})
	running.Wait()
	return err
}

// checkWritable uses the permissions of the calling thread. Linux before 5.8 uses those of the process.
func checkWritable(dir string) error {
	return unix.Faccessat(unix.AT_FDCWD, dir, unix.W_OK, unix.AT_EACCESS)
}

// memoryFile returns a file that is in no directory.
func memoryFile(name string, data []byte) (*os.File, error) {
	fd, err := unix.MemfdCreate("keelson-copy", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	f := os.NewFile(uintptr(fd), name)
	_, err = f.Write(data)
	if err = errors.Join(err, f.Chmod(0o400)); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// lendUserToThread gives the calling thread the process's file permissions, in place of its own.
func (p *process) lendUserToThread() error {
	err := errors.Join(unix.Setgroups(p.groups), unix.Setfsgid(p.gid), unix.Setfsuid(p.uid))
	if now, _ := unix.SetfsuidRetUid(p.uid); err != nil || now != p.uid { // setfsuid reports no failure
		return fmt.Errorf("run the command as the user %s: %w", p.userName(), fs.ErrPermission)
	}
	return nil
}

func openInRoot(root *os.Root, path string, flags int) (*os.File, error) {
	dir, err := root.Open(".")
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	how := unix.OpenHow{Flags: uint64(flags | unix.O_CLOEXEC), Resolve: unix.RESOLVE_IN_ROOT | unix.RESOLVE_NO_MAGICLINKS}
	switch fd, err := unix.Openat2(int(dir.Fd()), path, &how); err {
	case nil:
		return os.NewFile(uintptr(fd), path), nil
	case unix.ENOSYS, unix.EPERM, unix.EAGAIN: // Linux before 5.6, a filter, or a rename meanwhile. This way refuses absolute links.
		return root.OpenFile(strings.TrimPrefix(path, "/"), flags, 0)
	default:
		return nil, &fs.PathError{Op: "open", Path: path, Err: err}
	}
}

func (p *process) dialUnix(ctx context.Context, path string) (net.Conn, error) {
	if !strings.HasPrefix(path, "@") {
		socket, err := p.open(path, unix.O_PATH)
		if err != nil {
			return nil, err
		}
		defer socket.Close()
		path = nameOfOpen(socket)
	}
	conn, err := new(net.Dialer).DialContext(ctx, "unix", path)
	if err == nil && !p.isPeer(conn.(*net.UnixConn)) {
		return nil, errors.Join(errNotListening, conn.Close())
	}
	return conn, err
}

func (p *process) isPeer(conn *net.UnixConn) (same bool) {
	raw, err := conn.SyscallConn()
	if err != nil {
		return false
	}
	err = raw.Control(func(fd uintptr) {
		peer, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
		same = err == nil && int(peer.Pid) == p.pid && int(peer.Uid) == p.uid
	})
	return err == nil && same
}
