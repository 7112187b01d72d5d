//go:build released

package crash

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// vary changes a store in many ways, and returns its revision. It adds keys, a lease, a user and a role that are named after the label.
// It also overwrites and deletes keys of earlier calls. It begins and ends with a put, so a revision tells one call from the next.
func vary(ctx context.Context, t *testing.T, c *clientv3.Client, label string) (revision int64) {
	t.Helper()
	must := func(_ any, err error) {
		t.Helper()
		assert.OK(t, err)
	}
	must(c.Put(ctx, "/label", label))
	lease, err := c.Grant(ctx, 3600)
	assert.OK(t, err)
	must(c.RoleAdd(ctx, label))
	must(c.RoleGrantPermission(ctx, label, "/"+label, "/"+label+"z", clientv3.PermissionType(clientv3.PermRead)))
	must(c.UserAddWithOptions(ctx, label, "", &clientv3.UserAddOptions{NoPassword: true}))
	must(c.UserGrantRole(ctx, label, label))
	must(c.Delete(ctx, "/brief/", clientv3.WithPrefix()))
	must(c.Txn(ctx).Then(
		clientv3.OpPut("/brief/"+label, label),
		clientv3.OpPut("/empty/"+label, ""),
		clientv3.OpPut("/binary/\x00\xff"+label, "\xff\x00"+label),
		clientv3.OpPut("/large/"+label, strings.Repeat(label, 10_000)),
	).Commit())
	resp, err := c.Put(ctx, "/leased/"+label, label, clientv3.WithLease(lease.ID))
	assert.OK(t, err)
	return resp.Header.Revision
}

// content returns a sorted list with a line for each key, lease, user and role of a store.
func content(ctx context.Context, t *testing.T, c *clientv3.Client) (lines []string) {
	t.Helper()
	add := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }
	keys, err := c.Get(ctx, "", clientv3.WithPrefix())
	assert.OK(t, err)
	for _, kv := range keys.Kvs {
		add("key %q = %.20q sha256=%x created=%d modified=%d version=%d lease=%x",
			kv.Key, kv.Value, sha256.Sum256(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
	}
	leases, err := c.Leases(ctx)
	assert.OK(t, err)
	for _, l := range leases.Leases {
		lease, err := c.TimeToLive(ctx, l.ID, clientv3.WithAttachedKeys())
		assert.OK(t, err)
		add("lease %x ttl=%d keys=%q", l.ID, lease.GrantedTTL, lease.Keys)
	}
	users, err := c.UserList(ctx)
	assert.OK(t, err)
	for _, name := range users.Users {
		user, err := c.UserGet(ctx, name)
		assert.OK(t, err)
		add("user %s roles=%q", name, user.Roles)
	}
	roles, err := c.RoleList(ctx)
	assert.OK(t, err)
	for _, name := range roles.Roles {
		role, err := c.RoleGet(ctx, name)
		assert.OK(t, err)
		for _, p := range role.Perm {
			add("role %s may %v from %q to %q", name, p.PermType, p.Key, p.RangeEnd)
		}
	}
	slices.Sort(lines)
	return lines
}

func wantLines(t *testing.T, what string, got, want []string) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Fatalf("%s: got\n\t%s\nwant\n\t%s", what, strings.Join(got, "\n\t"), strings.Join(want, "\n\t"))
	}
}
