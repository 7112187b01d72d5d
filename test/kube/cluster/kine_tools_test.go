package cluster

import (
	"context"
	"fmt"
	"path/filepath"
	"strconv"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

// TestToolsOfKinesHosts backs up, resets and restores a control plane on Keelson with tools that know only kine's SQLite file.
// Each step continues with the data of the one before, because a start of kube-apiserver is slow.
func TestToolsOfKinesHosts(t *testing.T) {
	h := emptyHarness(t)
	file := statedb.File(filepath.Join(h.dir, "db", "state.db"))
	k := newKineHost(t, h, kineSQLite(string(file)))
	k.start(t, k.keelson)
	k.fill(t)
	k.resetAndRestoreAsK0s(t, file)
	k.putCopiesBack(t, file)
	k.restoreAsVCluster(t, file)
}

// write creates a secret, and returns its revision.
func (k *kineHost) write(t *testing.T, name string) int64 {
	t.Helper()
	revision, err := strconv.ParseInt(k.createSecret(t, name).ResourceVersion, 10, 64)
	assert.OK(t, err)
	return revision
}

// writeAbove is like write, and checks that the revision is above one that clients have seen.
func (k *kineHost) writeAbove(t *testing.T, name string, seen int64) {
	t.Helper()
	if revision := k.write(t, name); revision <= seen {
		t.Errorf("%s has the revision %d, want one above %d", name, revision, seen)
	}
}

func (k *kineHost) resetAndRestoreAsK0s(t *testing.T, file statedb.File) {
	backup := file.AwaitCopy(t, statedb.VacuumInto, k.write(t, "before-k0s-backup"))
	want := k.objects(t, kineNamespace)
	seen := k.write(t, "after-k0s-backup")
	k.stop(t)

	file.RemoveDirectory(t)
	k.start(t, k.keelson)
	if _, err := k.kube.CoreV1().Namespaces().Get(t.Context(), kineNamespace, metav1.GetOptions{}); !apierrors.IsNotFound(err) {
		t.Fatalf("get the old namespace after a reset: %v, want NotFound", err)
	}
	k.stop(t)

	file.RemoveDirectory(t)
	file.Overwrite(t, backup)
	k.start(t, k.keelson)
	k.wantObjects(t, want)
	k.writeAbove(t, "after-k0s-restore", seen)
}

// putCopiesBack restores copies beside the store. kube-apiserver keeps running, so the raised revision must renew its cache of secrets.
func (k *kineHost) putCopiesBack(t *testing.T, file statedb.File) {
	revision := k.write(t, "before-copies")
	copies := []statedb.File{file.AwaitCopy(t, statedb.Copy, revision), file.AwaitCopy(t, statedb.BackupAPI, revision)}
	want := k.objects(t, kineNamespace)
	for _, copied := range copies {
		k.write(t, "after-copies")
		k.awaitCache(t, "after-copies", func(err error) bool { return err == nil })
		assert.OK(t, k.server.Stop())
		file.Overwrite(t, copied)
		k.startStorage(t, k.keelson)
		k.awaitCache(t, "after-copies", apierrors.IsNotFound)
		k.wantObjects(t, want)
	}
}

// awaitCache reads a secret from kube-apiserver's cache until done accepts the error.
func (k *kineHost) awaitCache(t *testing.T, name string, done func(error) bool) {
	t.Helper()
	k.await(t, "a change of "+name+" in the cache", func(ctx context.Context) error {
		_, err := k.kube.CoreV1().Secrets(kineNamespace).Get(ctx, name, metav1.GetOptions{ResourceVersion: "0"})
		if !done(err) {
			return fmt.Errorf("the last read returned the error %v", err)
		}
		return nil
	})
}

// restoreAsVCluster restores a snapshot of the keys, and then reverts that restore.
func (k *kineHost) restoreAsVCluster(t *testing.T, file statedb.File) {
	connect := func() *clientv3.Client {
		return etcdtest.Client(t, clientv3.Config{Endpoints: []string{k.server.URL()}})
	}
	snapshot, err := connect().Get(await.Context(t), "/", clientv3.WithPrefix())
	assert.OK(t, err)
	inSnapshot := k.objects(t, kineNamespace)
	seen := k.write(t, "after-snapshot")
	beforeRestore := k.objects(t, kineNamespace)
	k.stop(t)

	set, revert := file.ReplaceAsVCluster(t, func() {
		k.startStorage(t, k.keelson) // test/conformance/kine also kills the server before it is ready
		assert.OK(t, k.server.Kill())
	})
	k.startStorage(t, k.keelson)
	client := connect()
	var last int64
	for _, kv := range snapshot.Kvs {
		last = etcdtest.Create(t, client, string(kv.Key), string(kv.Value))
	}
	_, err = client.Compact(await.Context(t), last)
	assert.OK(t, err, k.server.Kill())

	k.start(t, k.keelson)
	withoutVersions := func(objects string) string { return resourceVersion.ReplaceAllString(objects, "") }
	assert.Equal(t, withoutVersions(k.objects(t, kineNamespace)), withoutVersions(inSnapshot))
	k.writeAbove(t, "after-restore", max(set, seen))
	k.stop(t)

	revert()
	k.start(t, k.keelson)
	k.wantObjects(t, beforeRestore)
	k.writeAbove(t, "after-revert", seen)
}
