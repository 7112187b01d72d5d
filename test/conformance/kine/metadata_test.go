package kine

import (
	"fmt"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

// This file tests what a store has beside the values of its keys. It must survive a restore from the file, and kine's writes.

// restoredElsewhere returns a server on a new machine, which has a copy of the file. The machine's own server must have stopped.
func (m *machine) restoredElsewhere() *process {
	return machineWith(m.t, m.file.AwaitCopy(m.t, statedb.VacuumInto, 0)).keelson()
}

func TestLeasesSurvive(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	keelson := m.keelson()
	c := keelson.client()
	grant := func(ttl int64) clientv3.LeaseID {
		lease, err := c.Grant(await.Context(t), ttl)
		assert.OK(t, err)
		return lease.ID
	}
	describe := func(c *clientv3.Client, id clientv3.LeaseID) string {
		lease, err := c.TimeToLive(await.Context(t), id, clientv3.WithAttachedKeys())
		assert.OK(t, err)
		return fmt.Sprintf("%d %s", lease.GrantedTTL, lease.Keys)
	}
	used, unused, revoked := grant(3600), grant(7200), grant(600)
	etcdtest.Create(t, c, "/r/leased", "v", clientv3.WithLease(used))
	etcdtest.Create(t, c, "/r/revoked", "v", clientv3.WithLease(revoked))
	_, err := c.Revoke(await.Context(t), revoked)
	assert.OK(t, err)
	keelson.stop()

	c = m.restoredElsewhere().client()
	assert.Equal(t, describe(c, used), "3600 [/r/leased]")
	assert.Equal(t, describe(c, unused), "7200 []")
	assert.Equal(t, describe(c, revoked), "0 []")

	kine := m.kine()
	assert.Equal(t, get(t, kine.client(), "/r/leased").Lease, 3600) // kine's lease ID is the TTL
	etcdtest.Create(t, kine.client(), "/r/kine", "v")
	kine.stop()

	c = m.keelson().client()
	lease := clientv3.LeaseID(get(t, c, "/r/leased").Lease)
	assert.Equal(t, describe(c, lease), "3600 [/r/leased]")
	_, err = c.Revoke(await.Context(t), lease)
	assert.OK(t, err)
	assert.Equal(t, names(t, c), "/r/kine")
}

// TestCompactRevKeySurvives follows the key with which kube-apiservers agree on compactions. kine keeps it in a form of its own.
func TestCompactRevKeySurvives(t *testing.T) {
	t.Parallel()
	const key = "compact_rev_key"
	// claim sends kube-apiserver's transaction twice: it must fail with another version, and succeed with this one.
	claim := func(c *clientv3.Client, version int64) {
		t.Helper()
		try := func(expected int64) *clientv3.TxnResponse {
			r, err := c.Txn(await.Context(t)).If(clientv3.Compare(clientv3.Version(key), "=", expected)).
				Then(clientv3.OpPut(key, fmt.Sprint(100+version))).Else(clientv3.OpGet(key)).Commit()
			assert.OK(t, err)
			assert.Equal(t, r.Succeeded, expected == version)
			return r
		}
		for _, kv := range try(version + 1).Responses[0].GetResponseRange().GetKvs() {
			assert.Equal(t, fmt.Sprintf("%d %s", kv.Version, kv.Value), fmt.Sprint(version, 100+version-1))
		}
		try(version)
	}
	m := newMachine(t)
	keelson := m.keelson()
	claim(keelson.client(), 0)
	claim(keelson.client(), 1)
	keelson.stop()
	claim(m.restoredElsewhere().client(), 2)

	kine := m.kine()
	claim(kine.client(), 2)
	kine.stop()
	keelson = m.keelson()
	claim(keelson.client(), 3)
	keelson.stop()
	claim(m.kine().client(), 4)
}

func TestUsersAndQuotasSurvive(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	keelson := m.keelson()
	etcdtest.Create(t, keelson.client(), "alice/1", "v")
	keelsonCommand(t, "quota", "set", "alice/", "--keys=2", "--endpoints="+keelson.socket).exits(0, "")
	nt.Users(t, keelson.socket, "alice")
	keelson.stop()

	check := func(p *process) {
		t.Helper()
		ctx := await.Context(t)
		_, err := p.client().Get(ctx, "alice/1")
		assert.Fails(t, err, "user name is empty")
		alice := nt.ClientAs(t, "alice", p.socket)
		_, err = alice.Get(ctx, "/r/kine")
		assert.Fails(t, err, "permission denied")
		etcdtest.Create(t, alice, "alice/2", "v")
		_, err = alice.Put(ctx, "alice/3", "v")
		assert.Fails(t, err, "quota")
	}
	check(m.restoredElsewhere())
	m.writeWithKine("/r/kine")
	keelson = m.keelson()
	check(keelson)
	assert.Equal(t, names(t, nt.ClientAs(t, "root", keelson.socket)), "/r/kine")
}
