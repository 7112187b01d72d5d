package cli

import (
	"fmt"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// kube-apiserver resumes a watch after the revision of the last event. So it would miss the other keys of that revision.

const objectsPerPrefix = 20

// objectPrefixes are a built-in resource, a custom one, a tenant's, and one under a root that only its values give away.
var objectPrefixes = map[string]string{
	"/registry/configmaps/shop/": "v", "/registry/example.com/widgets/shop/": "{}", "/tenant/secrets/shop/": "v", "/a/b/c/d/pods/shop/": "k8s\x00",
}

// serveObjects starts a server with objects, and with as many keys of another program under /plain/.
func serveObjects(t *testing.T) (endpoint string, c *clientv3.Client, revision int64) {
	endpoint = serveKeys(t)
	c = etcdtest.Client(t, clientv3.Config{Endpoints: []string{endpoint}})
	puts := []clientv3.Op{clientv3.OpPut("/registry/namespaces/shop", "v")}
	for i := range objectsPerPrefix {
		puts = append(puts, clientv3.OpPut(fmt.Sprint("/plain/", i), "v"))
		for prefix, value := range objectPrefixes {
			puts = append(puts, clientv3.OpPut(fmt.Sprint(prefix, i), value))
		}
	}
	return endpoint, c, nt.Must[*clientv3.TxnResponse](t)(c.Txn(await.Context(t)).Then(puts...).Commit()).Header.Revision
}

// revisionsOf returns the number of keys for each mod revision under a prefix.
func revisionsOf(t *testing.T, c *clientv3.Client, prefix string) map[int64]int {
	keys := map[int64]int{}
	for _, kv := range nt.Must[*clientv3.GetResponse](t)(c.Get(await.Context(t), prefix, clientv3.WithPrefix())).Kvs {
		keys[kv.ModRevision]++
	}
	return keys
}

func wantOneObjectPerRevision(t *testing.T, c *clientv3.Client) {
	t.Helper()
	for prefix := range objectPrefixes {
		if got := revisionsOf(t, c, prefix); len(got) != objectsPerPrefix {
			t.Errorf("%s has these numbers of keys by revision: %v; want %d revisions", prefix, got, objectsPerPrefix)
		}
	}
}

func TestRewindGivesEachObjectARevision(t *testing.T) {
	t.Parallel()
	endpoint, c, full := serveObjects(t)
	environ := []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	mustRun(t, environ, "del / --prefix")
	wantOutput(t, environ, fmt.Sprint("rewind / --to ", full), 0, "this takes 82 transactions")
	wantOutput(t, environ, fmt.Sprint("rewind / --apply --to ", full), 0, "done for 101 keys in 82 transactions")
	wantOneObjectPerRevision(t, c)
	assert.Equal(t, len(revisionsOf(t, c, "/plain/")), 1)
	assert.Equal(t, revisionsOf(t, c, "/registry/namespaces/")[full+2], 1) // the namespace still comes first

	before := etcdtest.Create(t, c, "mark", "")
	mustRun(t, environ, "rewind /registry/configmaps/ --apply --to 1")
	assert.Equal(t, etcdtest.Create(t, c, "next mark", ""), before+objectsPerPrefix+1)
}

// Other keys are written at the same time as the one that has changed. The command must count them.
func TestRewindOfObjectsMeetsAChange(t *testing.T) {
	t.Parallel()
	endpoint, _, full := serveObjects(t)
	environ := []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	for flag, want := range map[string]string{"": "stopped after 19 of 20 keys", "--only-deleted": "1 newer kept; done for 19 keys in 19 transactions"} {
		mustRun(t, environ, "del / --prefix")
		got := runBetween(t, environ, fmt.Sprint("rewind /registry/configmaps/ --apply --to ", full, " ", flag), func() {
			mustRun(t, environ, "put /registry/configmaps/shop/7 late")
		})
		if (got.code == 0) != (flag != "") || !strings.Contains(got.stdout+got.stderr, want) {
			t.Errorf("flag %q: got %+v, want %q", flag, got, want)
		}
		wantKeys(t, environ, "/registry/configmaps/shop/7", "/registry/configmaps/shop/7 late")
	}
}

// Controllers see the namespace or the owner before the rewind has written the rest. That must not stop it halfway.
func TestRewindReplacesWhatControllersMakeMeanwhile(t *testing.T) {
	t.Parallel()
	endpoint, c, full := serveObjects(t)
	environ := []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	made := []string{"/registry/serviceaccounts/shop/default", "/registry/configmaps/shop/kube-root-ca.crt", "/registry/replicasets/shop/web-1",
		"/registry/services/endpoints/shop/web", "/registry/persistentvolumeclaims/shop/data-db-0"}
	for _, key := range made {
		full = etcdtest.Create(t, c, key, "old")
	}
	for flag, want := range map[string]string{"": "old", "--only-deleted": "new"} {
		mustRun(t, environ, "del / --prefix")
		got := runBetween(t, environ, fmt.Sprint("rewind /registry/ --apply --to ", full, " ", flag), func() {
			for _, key := range made {
				etcdtest.Create(t, c, key, "new")
			}
		})
		if got.code != 0 {
			t.Errorf("flag %q: %+v", flag, got)
		}
		for _, key := range made {
			assert.Equal(t, etcdtest.Get(t, c, key), want)
		}
	}
}

func TestMigrationToAServerGivesEachObjectARevision(t *testing.T) {
	t.Parallel()
	from, _, _ := serveObjects(t)
	for _, flag := range []string{"", "--history"} {
		to := serveKeys(t)
		mustRun(t, nil, fmt.Sprintf("migrate --yes --quiet-time=0s --from %s --to %s %s", from, to, flag))
		wantOneObjectPerRevision(t, etcdtest.Client(t, clientv3.Config{Endpoints: []string{to}}))
	}
}
