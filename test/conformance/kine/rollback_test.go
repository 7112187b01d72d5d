package kine

import (
	"fmt"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

// TestRollback starts kine after a clean stop, with no command in between. Keelson then comes back, and finds kine's writes.
func TestRollback(t *testing.T) {
	t.Parallel()
	for _, end := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		t.Run("kine is "+end.String(), func(t *testing.T) {
			m := newMachine(t)
			keelson := m.keelson()
			c := keelson.client()
			write(t, c)
			writeTogether(t, c)
			last := change(t, c, clientv3.OpDelete("/r/last")) // no live key has the store's revision
			before, want := list(t, c).Kvs, values(t, c)
			keelson.stop()

			kine := m.kine()
			c = kine.client()
			assert.Equal(t, values(t, c), want)
			checkRenumbered(t, before, list(t, c).Kvs, last)
			wantCompacted(t, c, last-1)
			began := revision(t, c)
			wantAbove(t, change(t, c, clientv3.OpPut("/r/y", "kine")), last)
			change(t, c, clientv3.OpDelete("/r/z"))
			current := etcdtest.Create(t, c, "/r/last", "kine")
			want, history := values(t, c), events(t, c, began, current)
			kine.signal(end)

			keelson = m.keelson()
			c = keelson.client()
			assert.Equal(t, values(t, c), want)
			assert.Equal(t, events(t, c, began, current), history)
			wantAbove(t, etcdtest.Create(t, c, "/r/again", "v"), current)
			want = values(t, c)
			keelson.awaitHealthy()
			keelson.stop()

			assert.Equal(t, values(t, m.kine().client()), want)
		})
	}
}

// The file has no deleted keys. So kine must refuse each watch that begins at a revision of the store, and serve those that begin later.
func TestWatchResumesAfterRollback(t *testing.T) {
	t.Parallel()
	remove, put := clientv3.OpDelete("/r/gone"), clientv3.OpPut("/r/other", "v")
	for name, lastWrite := range map[string][]clientv3.Op{"a delete": {remove}, "a put and a delete": {put, remove}} {
		t.Run(name, func(t *testing.T) {
			m := newMachine(t)
			keelson := m.keelson()
			c := keelson.client()
			etcdtest.Create(t, c, "/r/gone", "v")
			_, err := c.Txn(await.Context(t)).Then(lastWrite...).Commit()
			assert.OK(t, err)
			last := revision(t, c)
			keelson.stop()

			c = m.kine().client()
			next := etcdtest.Create(t, c, "/r/next", "v")
			r := <-c.Watch(await.Context(t), "/r/", clientv3.WithPrefix(), clientv3.WithRev(last))
			if r.CompactRevision <= last {
				t.Errorf("a watch from the delete at revision %d gets %v, and the compact revision %d", last, r.Events, r.CompactRevision)
			}
			assert.Equal(t, events(t, c, last, next), fmt.Sprintf("PUT /r/next %d \"\"\n", next))
		})
	}
}

// checkRenumbered checks that each key has kept its revision, except those that shared one. They must have new ones above the store's.
func checkRenumbered(t *testing.T, before, after []*mvccpb.KeyValue, store int64) {
	t.Helper()
	if len(after) != len(before) {
		t.Fatalf("got %d keys, want %d", len(after), len(before))
	}
	sharing := map[int64]int{}
	for _, kv := range before {
		sharing[kv.ModRevision]++
	}
	taken := map[int64]bool{}
	for i, kv := range after {
		old := before[i]
		kept := kv.ModRevision == old.ModRevision && kv.CreateRevision == old.CreateRevision
		renumbered := sharing[old.ModRevision] > 1 && kv.ModRevision > store
		if taken[kv.ModRevision] || !kept && !renumbered {
			t.Errorf("kine has %v, and the store had %v at revision %d", kv, old, store)
		}
		taken[kv.ModRevision] = true
	}
}

// events returns the events after one revision, up to another.
func events(t *testing.T, c *clientv3.Client, after, last int64) (text string) {
	t.Helper()
	for r := range c.Watch(await.Context(t), "/r/", clientv3.WithPrefix(), clientv3.WithRev(after+1), clientv3.WithPrevKV()) {
		assert.OK(t, r.Err())
		for _, e := range r.Events {
			text += fmt.Sprintf("%v %s %d %q\n", e.Type, e.Kv.Key, e.Kv.ModRevision, e.PrevKv.GetValue())
			if e.Kv.ModRevision == last {
				return text
			}
		}
	}
	t.Fatal("the watch ended early")
	return ""
}

func TestRollbackWithoutWritesKeepsHistory(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	keelson := m.keelson()
	c := keelson.client()
	compacted, current := write(t, c)
	writeTogether(t, c)
	history, want, wantValues := observe(t, c, compacted, current), records(t, c), values(t, c)
	for _, end := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		keelson.stop()
		kine := m.kine()
		assert.Equal(t, values(t, kine.client()), wantValues)
		shown := revision(t, kine.client())
		kine.signal(end)

		keelson = m.keelson()
		c = keelson.client()
		assert.Equal(t, records(t, c), want)
		assert.Equal(t, observe(t, c, compacted, current), history)
		wantAbove(t, etcdtest.Create(t, c, "/"+end.String(), "v"), shown)
		assert.Equal(t, len(m.storesSetAside()), 0)
	}
}

func TestKineRefusesFileThatMayLag(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	m.writeWithKine("/r/kine")
	// The first start takes the file over. The second one finds it open for kine.
	for _, key := range []string{"/r/first", "/r/second"} {
		keelson := m.keelson()
		c := keelson.client()
		m.wantKineRefused()
		etcdtest.Create(t, c, key, "v")
		keelson.signal(syscall.SIGKILL)
		m.wantKineRefused()

		keelson = m.keelson()
		keelson.await(ready)
		keelson.stop()
	}
	kine := m.kine()
	assert.Equal(t, names(t, kine.client()), "/r/first /r/kine /r/second")

	// Keelson must not seal the file under a running kine, even if that has written nothing.
	m.keelson().await("still in use")
	etcdtest.Create(t, kine.client(), "/r/later", "v")
}

// TestReleaseOpensCopy gives a backup of a running Keelson to kine on another machine.
func TestReleaseOpensCopy(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	c := m.keelson().client()
	write(t, c)
	last := writeTogether(t, c)
	other := machineWith(t, m.file.AwaitCopy(t, statedb.VacuumInto, last))
	other.wantKineRefused()
	other.command("release").exits(0, "continues at revision")

	kine := other.kine()
	assert.Equal(t, values(t, kine.client()), values(t, c))
	checkRenumbered(t, list(t, c).Kvs, list(t, kine.client()).Kvs, last)
	wantAbove(t, etcdtest.Create(t, kine.client(), "/r/kine", "v"), last)
	want := values(t, kine.client())
	kine.stop()
	assert.Equal(t, values(t, other.keelson().client()), want)
}
