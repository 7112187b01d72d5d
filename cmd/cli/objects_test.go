package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/rewind"
	"github.com/keelson-io/keelson/internal/backup/source"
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

// controller answers the first write of a rewind, before the rewind goes on.
type controller struct {
	answer func()
	notes  []string
}

func (*controller) Begin(rewind.Target)          {}
func (*controller) Step(*rewind.Step)            {}
func (*controller) Conflict(*rewind.Step, int64) {}
func (*controller) Appeared(*rewind.Step, int64) {}
func (c *controller) Note(text string)           { c.notes = append(c.notes, text) }

func (c *controller) Progress(step string, done, _ int64) {
	if step == "writing" && done == 1 {
		c.answer()
	}
}

// Controllers must not stop a rewind halfway. And the garbage collector removes the dependents of an object only if it sees a delete.
func TestRewindBesideControllers(t *testing.T) {
	t.Parallel()
	_, c, _ := serveObjects(t)
	const old, changed, other, none = `{"metadata":{"uid":"a"}}`, `{"metadata":{"uid":"a"},"spec":1}`, `{"metadata":{"uid":"b"}}`, ""
	const oldSecret, otherSecret = "k8s:enc:kms:v2:key:a", "k8s:enc:kms:v2:key:b"
	write := func(key string, values ...string) (revision int64) {
		for _, value := range values {
			op := clientv3.OpPut(key, value)
			if value == none {
				op = clientv3.OpDelete(key)
			}
			revision = nt.Must[*clientv3.TxnResponse](t)(c.Txn(await.Context(t)).Then(op).Commit()).Header.Revision
		}
		return revision
	}
	for i, tt := range []struct {
		old                          string
		since, answer                []string // the writes before the plan, and those of the controller
		force, onlyDeleted, conflict bool
		want                         []string // the writes of the rewind
	}{
		{old: old, since: []string{none}, answer: []string{other}, want: []string{none, old}},
		{old: old, since: []string{none}, answer: []string{other}, force: true, want: []string{none, old}},
		{old: old, since: []string{none}, answer: []string{other}, onlyDeleted: true},
		{old: old, since: []string{none, other}, want: []string{none, old}},
		{old: old, since: []string{none, other}, answer: []string{none}, want: []string{old}},
		{old: old, since: []string{none, changed}, want: []string{old}}, // as after an earlier rewind
		{old: old, since: []string{changed}, answer: []string{changed}, want: []string{old}},
		{old: none, since: []string{other}, answer: []string{other}, want: []string{none}},
		{old: none, since: []string{other}, answer: []string{none}},
		{old: oldSecret, since: []string{none}, answer: []string{otherSecret}, want: []string{none, oldSecret}},
		{old: oldSecret, since: []string{none, otherSecret}, want: []string{oldSecret}},
		{old: old, since: []string{none, oldSecret}, want: []string{old}},                     // encryption was turned on
		{old: "queued", since: []string{"running"}, answer: []string{"paid"}, conflict: true}, // only the key looks like an object's
		{old: "queued", since: []string{none, "running"}, want: []string{"queued"}},
	} {
		namespace := fmt.Sprint("n", i)
		key, first := "/registry/example.com/widgets/"+namespace+"/w", "/registry/namespaces/"+namespace
		write(key, tt.old)
		then := write(first, "v")
		write(first, none)
		write(key, tt.since...)
		var start int64
		observer := &controller{answer: func() {
			write(key, tt.answer...)
			start = write("mark", "v")
		}}
		plan := nt.Must[*rewind.Plan](t)(rewind.NewPlan(await.Context(t), c.ActiveConnection(), rewind.Options{
			Keys: history.Keys{Prefix: "/registry/", Namespace: namespace}, To: source.Moment{Revision: then},
			ToApply: true, Force: tt.force, OnlyDeleted: tt.onlyDeleted, MaxOps: 128, Observer: observer,
		}))
		err := plan.Apply(await.Context(t))
		plan.Close()
		write(key, "end")
		var writes []string
		for changes := c.Watch(await.Context(t), key, clientv3.WithRev(start)); !slices.Contains(writes, "end"); {
			resp, ok := <-changes
			if !ok {
				t.Fatal("the watch has ended")
			}
			for _, ev := range resp.Events {
				writes = append(writes, string(ev.Kv.Value))
			}
		}
		wantNote := len(tt.answer) > 0 && !tt.force && !tt.onlyDeleted && !tt.conflict
		if (err != nil) != tt.conflict || !slices.Equal(writes[:len(writes)-1], tt.want) || wantNote != (len(observer.notes) == 1) {
			t.Errorf("%+v: got the writes %q, the notes %q and the error %v", tt, writes, observer.notes, err)
		}
	}
}

// A replacement takes two writes. An interrupt between them must not leave objects missing.
func TestInterruptedRewindLosesNoObject(t *testing.T) {
	t.Parallel()
	_, c, _ := serveObjects(t)
	const prefix, objects = "/registry/secrets/many/", 100
	create := func(uid string) int64 {
		nt.Must[*clientv3.DeleteResponse](t)(c.Delete(await.Context(t), prefix, clientv3.WithPrefix()))
		var puts []clientv3.Op
		for i := range objects {
			puts = append(puts, clientv3.OpPut(fmt.Sprint(prefix, i), `{"metadata":{"uid":"`+uid+`"}}`))
		}
		return nt.Must[*clientv3.TxnResponse](t)(c.Txn(await.Context(t)).Then(puts...).Commit()).Header.Revision
	}
	then, now := create("old"), create("new")
	plan := nt.Must[*rewind.Plan](t)(rewind.NewPlan(await.Context(t), c.ActiveConnection(), rewind.Options{
		Keys: history.Keys{Prefix: prefix}, To: source.Moment{Revision: then}, ToApply: true, MaxOps: 128, Observer: &controller{},
	}))
	defer plan.Close()
	ctx, interrupt := context.WithCancel(await.Context(t))
	firstDelete := c.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(now+1))
	go func() {
		<-firstDelete
		interrupt()
	}()
	err := plan.Apply(ctx)
	left := nt.Must[*clientv3.GetResponse](t)(c.Get(await.Context(t), prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
	if left != objects {
		t.Errorf("%d of %d objects are left, after the error %v", left, objects, err)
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
