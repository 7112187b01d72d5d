package cluster

import (
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/service/condition"
)

// Proofs implements store.Replicated.
func (c *Cluster) Proofs() []store.Proof {
	return []store.Proof{{Promise: condition.Failover, Subject: "the members", Run: condition.Always(condition.NotShown, "only conditions tell")}}
}
