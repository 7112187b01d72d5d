package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/keelson-io/keelson/internal/cluster/discovery"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// Discover sets the initial cluster of a new server by discovery. An existing member reads the saved result instead. It needs that
// to restart before the first election: the log lists no members yet, and discovery must not be repeated.
func (o *Options) Discover(ctx context.Context, dir *datadir.Contents) error {
	opts := &o.Flags
	path := datadir.Discovered.In(opts.DataDir)
	hasRaftLog, data := dir.Has(datadir.RaftLog), dir.Has(datadir.Database)
	if hasRaftLog || data {
		o.Logger.Info("discovery is ignored: this member has data")
	}
	switch {
	case hasRaftLog:
		list, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("read the discovered cluster: %w", err)
		}
		opts.InitialCluster = string(list)
		return nil
	case data:
		return nil
	}
	list, err := discovery.Find(ctx, &opts.Founding, o.Logger)
	if err != nil {
		return err
	}
	if err := datadir.WriteFile(path, []byte(list)); err != nil {
		return fmt.Errorf("write the discovered cluster: %w", err)
	}
	opts.InitialCluster = list
	if opts.DNSCluster != "" && !opts.HasPeerCA {
		o.requireName(opts.DNSCluster)
	}
	return nil
}

// requireName makes this server verify the other members' certificates against the discovery domain, until it stops. etcd does the same.
// Their host names prove nothing: a forged SRV record could name any host that has a certificate of a public authority.
func (o *Options) requireName(domain string) {
	byHost := o.Dialing.TLS
	o.Dialing.TLS = func() *tls.Config {
		config := byHost().Clone()
		config.ServerName = domain
		return config
	}
}
