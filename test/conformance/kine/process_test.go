package kine

import (
	"os"
	"os/exec"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/child"
	kt "github.com/keelson-io/keelson/test/kinetest"
	"github.com/keelson-io/keelson/test/launch"
)

// link creates a symlink named "kine" that points to the keelson binary, and returns the symlink's path.
func link(t *testing.T) string {
	path := kt.Dir(t) + "/kine"
	kt.OK(t, os.Symlink(launch.Binary(t, "keelson"), path))
	return path
}

// process is a child process that is killed when the test ends.
type process struct {
	*child.Process
	t      *testing.T
	dir    string
	socket string
}

// spawn starts a program. It overrides kine's default addresses through the environment, so that the program listens only locally.
func spawn(t *testing.T, path string, args ...string) *process {
	dir := kt.Dir(t)
	socket := "unix://" + dir + "/s"
	cmd := exec.CommandContext(kt.Context(t), path, args...)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "KINE_LISTEN_ADDRESS="+socket, "KINE_METRICS_BIND_ADDRESS=127.0.0.1:0")
	return &process{Process: child.Run(t, cmd), t: t, dir: dir, socket: socket}
}

func (p *process) await(text string) {
	p.t.Helper()
	kt.OK(p.t, p.AwaitLog(kt.Context(p.t), text))
}

const ready = "Kine available at"

func (p *process) client() *clientv3.Client {
	p.await(ready)
	return kt.Client(p.t, clientv3.Config{Endpoints: []string{p.socket}})
}

func (p *process) signal(s syscall.Signal) *process {
	kt.OK(p.t, p.Signal(s))
	<-p.Exited()
	return p
}

func (p *process) exits(code int, text string) {
	p.t.Helper()
	kt.Equal(p.t, p.ExitCode(), code)
	p.await(text)
}
