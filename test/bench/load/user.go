package load

import (
	"context"
	"errors"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	benchUser = "bench"
	userRoles = 20
	noUsers   = "has no users"
)

func withoutUsers() map[string]string {
	return map[string]string{"null": noUsers, "kine": noUsers, "kine-full": noUsers}
}

// asUser runs a load with authentication enabled, as a user with many roles.
func asUser(run func(context.Context, *Run) (Figures, error)) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		as := *r
		as.user = benchUser
		return run(ctx, &as)
	}
}

// enableAuth creates the root user and the given user, and enables authentication. The given user has many roles: one grants access to
// the load's keys, and the others grant access to neighbouring prefixes.
func (n *node) enableAuth(ctx context.Context, user string) error {
	c := n.conns[0]
	var errs []error
	do := func(_ any, err error) { errs = append(errs, err) }
	do(c.UserAdd(ctx, "root", "root"))
	do(c.UserGrantRole(ctx, "root", "root"))
	do(c.UserAdd(ctx, user, user))
	for i := range userRoles {
		role := fmt.Sprintf("role%02d", i)
		do(c.RoleAdd(ctx, role))
		prefixes := []string{fmt.Sprintf("/registry/other%02d/", i)}
		if i == 0 {
			prefixes = []string{pods.prefix(), "/bench/"}
		}
		for _, prefix := range prefixes {
			do(c.RoleGrantPermission(ctx, role, prefix, clientv3.GetPrefixRangeEnd(prefix), clientv3.PermissionType(clientv3.PermReadWrite)))
		}
		do(c.UserGrantRole(ctx, user, role))
	}
	do(c.AuthEnable(ctx))
	for _, c := range n.conns {
		errs = append(errs, c.Close())
	}
	n.conns, n.user = nil, user
	return errors.Join(errs...)
}
