package kine

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

// machine runs kine and Keelson on one SQLite file, with one command line.
type machine struct {
	t       *testing.T
	file    statedb.File
	args    []string
	environ []string
}

func newMachine(t *testing.T, environ ...string) *machine {
	d := kinetest.File(t)
	return &machine{t, statedb.File(d.File), []string{"--endpoint=" + d.Endpoint(), "--compact-min-retain=0"}, environ}
}

// machineWith returns a new machine that has only a copy of kine's file.
func machineWith(t *testing.T, copied statedb.File, environ ...string) *machine {
	m := newMachine(t, environ...)
	m.file.Overwrite(t, copied)
	return m
}

func (m *machine) kine() *process { return spawn(m.t, launch.Binary(m.t, "kine"), m.args...) }

func (m *machine) keelson(flags ...string) *process {
	return spawnWith(m.t, m.environ, link(m.t), append(flags, m.args...)...)
}

// command starts a subcommand of keelson kine.
func (m *machine) command(name string) *process { return keelsonCommand(m.t, "kine", name, m.args[0]) }

func keelsonCommand(t *testing.T, args ...string) *process {
	return spawn(t, launch.Binary(t, "keelson"), args...)
}

func (m *machine) wantKineRefused() {
	m.t.Helper()
	m.kine().exits(1, "column")
}

// storesSetAside returns the directories of the stores that have given way to the file.
func (m *machine) storesSetAside() []string {
	all, err := filepath.Glob(string(m.file) + ".keelson-replaced*")
	assert.OK(m.t, err)
	return all
}

// writeWithKine starts kine, creates a key, and stops kine.
func (m *machine) writeWithKine(key string) {
	m.t.Helper()
	kine := m.kine()
	etcdtest.Create(m.t, kine.client(), key, "v")
	kine.stop()
}

// awaitHealthy waits until keelson status finds no problem. A critical condition fails the test at once.
func (p *process) awaitHealthy() {
	p.t.Helper()
	err := await.Poll(await.Context(p.t), "a healthy status", func(context.Context) error {
		status := keelsonCommand(p.t, "status", "--endpoints="+p.socket)
		if status.ExitCode() == 0 {
			return nil
		}
		err := fmt.Errorf("keelson status:\n%s", status.Output())
		if strings.Contains(status.Output(), "\nCritical") {
			return await.GiveUp(err)
		}
		return err
	})
	if err != nil {
		p.t.Error(err)
	}
}

// list reads the keys of these tests. They all begin with /r/.
func list(t *testing.T, c *clientv3.Client) *clientv3.GetResponse {
	t.Helper()
	r, err := c.Get(await.Context(t), "/r/", clientv3.WithPrefix())
	assert.OK(t, err)
	return r
}

func revision(t *testing.T, c *clientv3.Client) int64 {
	t.Helper()
	return list(t, c).Header.Revision
}

func format(t *testing.T, c *clientv3.Client, one func(*mvccpb.KeyValue) string) string {
	t.Helper()
	var all []string
	for _, kv := range list(t, c).Kvs {
		all = append(all, one(kv))
	}
	return strings.Join(all, " ")
}

func names(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	return format(t, c, func(kv *mvccpb.KeyValue) string { return string(kv.Key) })
}

func values(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	return format(t, c, func(kv *mvccpb.KeyValue) string { return fmt.Sprintf("%s=%q", kv.Key, kv.Value) })
}

// records returns the keys with all their fields.
func records(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	return format(t, c, func(kv *mvccpb.KeyValue) string {
		return fmt.Sprintf("%s=%q,%d,%d,%d,%x", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
	})
}

func get(t *testing.T, c *clientv3.Client, key string) *mvccpb.KeyValue {
	t.Helper()
	r, err := c.Get(await.Context(t), key)
	assert.OK(t, err)
	if len(r.Kvs) != 1 {
		t.Fatalf("%s is missing", key)
	}
	return r.Kvs[0]
}

// change updates or deletes a key as kube-apiserver does, and returns the revision.
func change(t *testing.T, c *clientv3.Client, op clientv3.Op) int64 {
	t.Helper()
	key := string(op.KeyBytes())
	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", get(t, c, key).ModRevision)
	r, err := c.Txn(await.Context(t)).If(unchanged).Then(op).Else(clientv3.OpGet(key)).Commit()
	assert.OK(t, err)
	assert.Equal(t, r.Succeeded, true)
	return r.Header.Revision
}

// writeTogether creates /r/x, /r/y and /r/z in one revision, which kine cannot do. It returns that revision.
func writeTogether(t *testing.T, c *clientv3.Client) int64 {
	t.Helper()
	r, err := c.Txn(await.Context(t)).Then(clientv3.OpPut("/r/x", "x"), clientv3.OpPut("/r/y", ""), clientv3.OpPut("/r/z", "z")).Commit()
	assert.OK(t, err)
	return r.Header.Revision
}

// wantCompacted checks that a client that has seen a revision must list again.
func wantCompacted(t *testing.T, c *clientv3.Client, seen int64) {
	t.Helper()
	_, err := c.Get(await.Context(t), "/r/", clientv3.WithPrefix(), clientv3.WithRev(seen))
	assert.Fails(t, err, "compacted")
}

func wantAbove(t *testing.T, got, floor int64) {
	t.Helper()
	if got <= floor {
		t.Errorf("the revision is %d, want one above %d", got, floor)
	}
}
