package endpoint

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

// childEnv is set in the child process of TestFailureEndsTheProgram.
const childEnv = "ENDPOINT_TEST_CHILD"

// listenAndStop starts a server, calls stop, and waits until the server has stopped. ctx must have a deadline.
func listenAndStop(ctx context.Context, t *testing.T, c Config, stop func(*clientv3.Client)) {
	c.Listener, c.Logger, c.WaitGroup = "127.0.0.1:0", slog.New(slog.DiscardHandler), new(sync.WaitGroup)
	etcd, err := Listen(ctx, c)
	assert.OK(t, err)
	client := etcdtest.Client(t, clientv3.Config{Endpoints: etcd.Endpoints})
	etcdtest.Create(t, client, "/a", "v")
	stop(client)
	c.WaitGroup.Wait()
}

func TestFailureEndsTheProgram(t *testing.T) {
	if os.Getenv(childEnv) != "" {
		listenAndStop(await.Context(t), t, Config{Endpoint: kinetest.File(t).Endpoint()}, func(c *clientv3.Client) {
			assert.OK(t, syscall.Setrlimit(syscall.RLIMIT_FSIZE, &syscall.Rlimit{})) // every write to a file fails from now on
			go func() { _, _ = c.Put(t.Context(), "/b", "v") }()
		})
		return
	}
	cmd := exec.CommandContext(await.Context(t), os.Args[0], "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), childEnv+"=1", "TMPDIR="+shortdir.New(t))
	if out, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(out), "panic: keelson has stopped") {
		t.Errorf("got %v, want a panic:\n%s", err, out)
	}
}

// breakListener makes the server's socket fail.
func breakListener(c *clientv3.Client) {
	for fd := range 1024 {
		name, _ := syscall.Getsockname(fd)
		listens, _ := syscall.GetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_ACCEPTCONN)
		if tcp, ok := name.(*syscall.SockaddrInet4); ok && listens == 1 && strings.HasSuffix(c.Endpoints()[0], fmt.Sprint(":", tcp.Port)) {
			_ = syscall.Shutdown(fd, syscall.SHUT_RDWR)
		}
	}
}

func TestOnFailure(t *testing.T) {
	failures := 0
	c := Config{Endpoint: "memory://", OnFailure: func(err error) {
		failures++
		assert.Fails(t, err, "keelson has stopped")
	}}
	listenAndStop(await.Context(t), t, c, breakListener)
	assert.Equal(t, failures, 1)

	// A stop that the program asks for is no failure.
	ctx, cancel := context.WithCancel(await.Context(t))
	defer cancel()
	listenAndStop(ctx, t, c, func(*clientv3.Client) { cancel() })
	assert.Equal(t, failures, 1)
}

func TestOnFailureAfterLostWrites(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	ctx, cancel := context.WithCancel(await.Context(t))
	defer cancel()
	failures := make(chan error, 2)
	c := Config{Endpoint: db.URL("postgres"), OnFailure: func(err error) { failures <- err }}
	listenAndStop(ctx, t, c, func(client *clientv3.Client) {
		defer cancel()
		etcdtest.Create(t, client, "in a batch of one row", "v")
		_, err := db.Query(ctx, "DELETE FROM keelson.log WHERE position = (SELECT max(position) FROM keelson.log)")
		assert.OK(t, err)
		select {
		case err := <-failures:
			assert.Equal(t, errors.Is(err, drivers.ErrDiverged), true)
		case <-ctx.Done():
			t.Error("OnFailure was not called")
		}
	})
	assert.Equal(t, len(failures), 0)
}
