package conformance

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/launch"
)

func startInMemory(t *testing.T, flags ...string) (*process, *clientv3.Client) {
	p := start(t, launch.Binary(t, "keelson"), append(flags, "--datastore=memory:"))
	return p, etcdtest.Client(t, clientv3.Config{Endpoints: []string{p.Endpoint}})
}

func TestMemorySnapshot(t *testing.T) {
	p, c := startInMemory(t)
	rev, dir := etcdtest.Create(t, c, "a", "v"), t.TempDir()
	for _, args := range [][]string{
		{"etcdctl", "--endpoints=" + p.Endpoint, "snapshot", "save", dir + "/snapshot"},
		{"etcdutl", "snapshot", "restore", dir + "/snapshot", "--data-dir=" + dir + "/data"},
	} {
		if out, err := exec.CommandContext(await.Context(t), launch.Binary(t, args[0]), args[1:]...).CombinedOutput(); err != nil {
			t.Fatalf("command %v failed: %v\n%s", args, err, out)
		}
	}
	etcd := start(t, launch.Binary(t, "etcd"), []string{"--data-dir=" + dir + "/data"})
	restored := etcdtest.Client(t, clientv3.Config{Endpoints: []string{etcd.Endpoint}})
	assert.Equal(t, etcdtest.Get(t, restored, "a"), "v")
	assert.Equal(t, etcdtest.Create(t, restored, "b", "v"), rev+1)

	assert.OK(t, p.Restart(t.Context(), false))
	assert.Equal(t, etcdtest.Get(t, c, "a"), "")
	assert.Equal(t, strings.Contains(p.LogTail(), "in memory"), true)
	files, err := os.ReadDir(filepath.Dir(p.Log))
	assert.OK(t, err)
	assert.Equal(t, fmt.Sprint(files), "[- server.log]")
}

func TestMemoryQuota(t *testing.T) {
	p, c := startInMemory(t, "--quota-backend-bytes=2000000")
	ctx, value := await.Context(t), strings.Repeat("x", 100_000)
	var err error
	for i := 0; i < 40 && err == nil; i++ {
		_, err = c.Put(ctx, "a", value)
	}
	assert.Fails(t, err, "database space exceeded")
	r, err := c.Delete(ctx, "a")
	assert.OK(t, err)
	_, err = c.Compact(ctx, r.Header.Revision, clientv3.WithCompactPhysical())
	assert.OK(t, err)
	_, err = c.Defragment(ctx, p.Endpoint)
	assert.OK(t, err)
	_, err = c.AlarmDisarm(ctx, &clientv3.AlarmMember{})
	assert.OK(t, err)
	etcdtest.Create(t, c, "a", strings.Repeat(value, 10))
}
