package kine

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	kt "github.com/keelson-io/keelson/test/kinetest"
)

var binDir = flag.String("bin", "../../../.build/bin", "directory of keelson and kine")

func binary(t *testing.T, name string) string {
	path, err := filepath.Abs(filepath.Join(*binDir, name))
	kt.OK(t, err)
	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v: run make build peers", err)
	}
	return path
}

// link creates a symlink named "kine" that points to the keelson binary, and returns the symlink's path.
func link(t *testing.T) string {
	path := kt.Dir(t) + "/kine"
	kt.OK(t, os.Symlink(binary(t, "keelson"), path))
	return path
}

// process is a child process that is killed when the test ends.
type process struct {
	kt.Log
	t      *testing.T
	cmd    *exec.Cmd
	socket string
	done   chan struct{}
}

// spawn starts a program. It overrides kine's default addresses through the environment, so that the program listens only locally.
func spawn(t *testing.T, path string, args ...string) *process {
	dir := kt.Dir(t)
	p := &process{t: t, cmd: exec.CommandContext(kt.Context(t), path, args...), socket: "unix://" + dir + "/s", done: make(chan struct{})}
	p.cmd.Env = append(os.Environ(), "KINE_LISTEN_ADDRESS="+p.socket, "KINE_METRICS_BIND_ADDRESS=127.0.0.1:0")
	p.cmd.Dir, p.cmd.Stdout, p.cmd.Stderr = dir, p, p
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	kt.OK(t, p.cmd.Start())
	go func() {
		_ = p.cmd.Wait() // process.exits checks the exit code
		close(p.done)
	}()
	t.Cleanup(func() {
		if <-p.done; t.Failed() {
			t.Logf("%s:\n%s", path, p.String()[max(0, len(p.String())-1500):])
		}
	})
	return p
}

func (p *process) await(text string) {
	p.t.Helper()
	kt.Await(p.t, func() error {
		select {
		case <-p.done:
			kt.OK(p.t, p.Has(text))
		default:
		}
		return p.Has(text)
	})
}

const ready = "Kine available at"

func (p *process) client() *clientv3.Client {
	p.await(ready)
	return kt.Client(p.t, clientv3.Config{Endpoints: []string{p.socket}})
}

func (p *process) signal(s syscall.Signal) *process {
	kt.OK(p.t, p.cmd.Process.Signal(s))
	<-p.done
	return p
}

func (p *process) exits(code int, text string) {
	p.t.Helper()
	<-p.done
	kt.Equal(p.t, p.cmd.ProcessState.ExitCode(), code)
	kt.OK(p.t, p.Has(text))
}
