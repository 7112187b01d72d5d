package kine

import (
	"os"
	"os/exec"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

// link creates a symlink named "kine" that points to the keelson binary, and returns the symlink's path.
func link(t *testing.T) string {
	path := shortdir.New(t) + "/kine"
	assert.OK(t, os.Symlink(launch.Binary(t, "keelson"), path))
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
	return spawnWith(t, nil, path, args...)
}

// spawnWith is like spawn, with more environment variables.
func spawnWith(t *testing.T, environ []string, path string, args ...string) *process {
	dir := shortdir.New(t)
	socket := "unix://" + dir + "/s"
	cmd := exec.CommandContext(await.Context(t), path, args...)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "KINE_LISTEN_ADDRESS="+socket, "KINE_METRICS_BIND_ADDRESS=127.0.0.1:0")
	cmd.Env = append(cmd.Env, environ...)
	return &process{Process: child.Run(t, cmd), t: t, dir: dir, socket: socket}
}

func (p *process) await(text string) {
	p.t.Helper()
	assert.OK(p.t, p.AwaitLog(await.Context(p.t), text))
}

const ready = "Kine available at"

func (p *process) client() *clientv3.Client {
	p.await(ready)
	return etcdtest.Client(p.t, clientv3.Config{Endpoints: []string{p.socket}})
}

func (p *process) signal(s syscall.Signal) *process {
	assert.OK(p.t, p.Signal(s))
	<-p.Exited()
	return p
}

// stop stops the program as a service manager does.
func (p *process) stop() {
	p.t.Helper()
	p.signal(syscall.SIGTERM).exits(0, "")
}

func (p *process) exits(code int, text string) {
	p.t.Helper()
	assert.Equal(p.t, p.ExitCode(), code)
	p.await(text)
}
