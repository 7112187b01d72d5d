package resolve

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/server/serverinfo"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/child"
)

// disguise returns a copy of /proc that has only this process. The entries of "other" lead elsewhere.
func disguise(t *testing.T, other map[string]string) (proc string) {
	proc = t.TempDir()
	dir := filepath.Join(proc, strconv.Itoa(os.Getpid()))
	assert.OK(t, os.Mkdir(dir, 0o700))
	for _, name := range []string{"fd", "status", "ns", "net", "root"} {
		assert.OK(t, os.Symlink(cmp.Or(other[name], "/proc/self/"+name), filepath.Join(dir, name)))
	}
	return proc
}

func TestWhoIsBelieved(t *testing.T) {
	var file serverinfo.File
	assert.OK(t, file.Show(serverinfo.Info{Settings: new(serverinfo.Settings), Name: "its own words"}))
	defer file.Remove()
	const stranger = 54321
	dir, me := t.TempDir(), os.Geteuid()
	assert.OK(t, os.WriteFile(dir+"/status", []byte("Uid:\t54321\t0\t0\t0\nGid:\t1\t1\t1\t1\n"), 0o600))
	assert.OK(t, os.Symlink("net:[1]", dir+"/net"))
	for name, c := range map[string]struct {
		other   map[string]string
		trusted int
		refusal string
	}{
		"the caller's own":            {nil, me, ""},
		"another user's":              {map[string]string{"status": dir + "/status"}, me, "belongs to the user 54321"},
		"in a container":              {map[string]string{"ns": dir}, me, "runs in another network namespace"},
		"handed over by another user": {map[string]string{"status": dir + "/status"}, stranger, "No server runs"},
	} {
		m, err := search(disguise(t, c.other), []int{c.trusted})
		assert.OK(t, err)
		_, err = m.only("endpoints")
		if text := fmt.Sprint(err); (err == nil) != (c.refusal == "") || !strings.Contains(text, c.refusal) || strings.Contains(text, "own words") {
			t.Errorf("%s: got the error %v, want %q", name, err, c.refusal)
		}
	}
}

func TestUpdateIsSeenWholeAndOnce(t *testing.T) {
	var file serverinfo.File
	assert.OK(t, file.Show(serverinfo.Info{Settings: new(serverinfo.Settings)}))
	defer file.Remove()
	ctx, stop := context.WithCancel(t.Context())
	var writer sync.WaitGroup
	defer writer.Wait()
	defer stop()
	writer.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			if err := file.Show(serverinfo.Info{Settings: new(serverinfo.Settings), Reason: strings.Repeat("x", i%9*1000)}); err != nil {
				t.Error(err)
			}
		}
	})
	proc := disguise(t, nil)
	for range 200 {
		m, err := search(proc, []int{os.Geteuid()})
		assert.OK(t, err)
		_, err = m.only("endpoints")
		assert.OK(t, err)
	}
}

func TestOnlyItsOwnSockets(t *testing.T) {
	processOf := func(pid int) *process {
		return &process{pid: pid, dir: "/proc/" + strconv.Itoa(pid), uid: os.Geteuid()}
	}
	self, other := processOf(os.Getpid()), processOf(child.Run(t, exec.Command("sleep", "600")).Pid())
	dir := t.TempDir()
	for _, c := range []struct{ scheme, network, address string }{
		{"http", "tcp", "127.0.0.1:0"}, {"http", "tcp", ":0"}, {"unix", "unix", dir + "/s"}, {"unix", "unix", "@" + dir},
	} {
		l, err := net.Listen(c.network, c.address)
		assert.OK(t, err)
		defer l.Close()
		info := serverinfo.Info{Settings: new(serverinfo.Settings), Endpoints: []string{c.scheme + "://" + l.Addr().String()}}
		conn, err := (&Server{info, self}).dial(t.Context(), "")
		assert.OK(t, err)
		conn.Close()
		if _, err := (&Server{info, other}).dial(t.Context(), ""); !errors.Is(err, errNotListening) {
			t.Errorf("%s: got the error %v for the socket of another process", c.address, err)
		}
	}
}

func TestOnlyItsOwnDirectories(t *testing.T) {
	dir := t.TempDir()
	root := dir + "/root"
	assert.OK(t, errors.Join(os.MkdirAll(root+"/private", 0o700), os.Chmod(root, 0o755), os.Symlink(dir, root+"/out")))
	s := &Server{process: &process{dir: dir, uid: os.Geteuid()}}
	for path, want := range map[string]string{"/private": root + "/private", "/out": "", dir: "", "/..": ""} {
		if got, err := s.dir(path); got != want {
			t.Errorf("%s: got %q and the error %v, want %q", path, got, err, want)
		}
	}
	s = &Server{process: &process{dir: dir, uid: 54321, gid: 54321}}
	if _, err := s.dir("/private"); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("got the error %v for a directory that the server's user may not read", err)
	}
	if _, err := s.writableDir("/"); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("got the error %v for a directory that the server's user may not write", err)
	}
}

func TestDatabaseOfAnotherUser(t *testing.T) {
	for url, want := range map[string]string{
		"postgres://u@db/k?sslmode=require": "postgres://u@db/k?passfile=%2Fdev%2Fnull&sslcert=&sslkey=&sslmode=require",
		"postgres://u@db/k?sslkey=/missing": "",
		"postgres://u@db/k?servicefile=/f":  "",
		"postgres:///k?host=/run":           "",
		"host=db":                           "",
	} {
		s := &Server{process: &process{dir: t.TempDir(), uid: 54321}}
		s.Settings = &serverinfo.Settings{Database: &serverinfo.Database{URL: url}}
		if got, err := s.databaseURL(); got != want {
			t.Errorf("%s: got %q and the error %v, want %q", url, got, err, want)
		}
	}
}

func TestOnlyItsOwnFiles(t *testing.T) {
	dir := t.TempDir()
	root := dir + "/root"
	assert.OK(t, errors.Join(
		os.Mkdir(root, 0o755), os.Chmod(root, 0o755), syscall.Mkfifo(root+"/pipe", 0o600),
		os.WriteFile(root+"/inside", []byte("a"), 0o640), os.WriteFile(dir+"/outside", []byte("b"), 0o644),
		os.Symlink("inside", root+"/link"), os.Symlink(dir+"/outside", root+"/absolute"), os.Symlink("../outside", root+"/relative"),
	))
	p := &process{dir: dir, uid: os.Geteuid()}
	for path, want := range map[string]string{"/inside": "a", "/link": "a", "/absolute": "", "/relative": "", "/../outside": "", "/pipe": ""} {
		if got, err := readFile(p, path, os.ReadFile); string(got) != want || (err == nil) != (want != "") {
			t.Errorf("%s: got %q and the error %v, want %q", path, got, err, want)
		}
	}
	p = &process{dir: dir, uid: 54321, gid: 54321}
	if _, err := readFile(p, "/inside", os.ReadFile); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("got the error %v for a file that the server's user may not read", err)
	}
	// Only root can act as another user.
	assert.OK(t, os.Chmod(root+"/inside", 0o640))
	p.groups = []int{os.Getegid()}
	if _, err := readFile(p, "/inside", os.ReadFile); (err == nil) != (os.Geteuid() == 0) {
		t.Errorf("got the error %v for a file of the server's group", err)
	}
}
