package cluster

import (
	"context"
	"fmt"

	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// WithoutQuotas implements store.Roster.
func (c *Cluster) WithoutQuotas(ctx context.Context, like *mvcc.Quota) (old []string, err error) {
	net := c.connections()
	self := c.Self()
	enforces := net.EnforcesQuotas
	if like.Exact {
		enforces = net.EnforcesExactQuotas
	}
	for _, m := range c.store.Index().Members() {
		if m.ID == self.Member {
			continue
		}
		switch can, err := enforces(ctx, m.ID); {
		case err != nil:
			return nil, fmt.Errorf("member %x: %s", m.ID, status.Convert(err).Message())
		case !can:
			old = append(old, fmt.Sprintf("member %x", m.ID))
		}
	}
	return old, nil
}
