package store

import "github.com/keelson-io/keelson/internal/node/quota"

// newQuotaGuard returns this server's state for quotas, and registers its metrics.
func (s *Store) newQuotaGuard() (*quota.Guard, error) {
	g := new(quota.Guard)
	return g, g.Register(s.opts.Reporting.Registry, s.Data.Index)
}
