package process

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/node/equals"
	"github.com/keelson-io/keelson/internal/storage/datadir"
)

// logRole has what a role adds to the options of its group. Only one of the methods is called.
type logRole interface {
	// memberOptions is called just before a member's files are opened.
	memberOptions() (cluster.Options, error)
	// equalOptions is called for a log in memory or in Postgres.
	equalOptions() equals.Options
}

// openLog opens the configured log as soon as no other process uses it, and sets a.group to the matching implementation.
func (a *assembly) openLog(ctx context.Context, role logRole) error {
	switch {
	case hasFiles(&a.opts):
		return a.openCluster(ctx, role)
	case a.opts.InMemory():
		a.logger.Warn("all data are in memory: they are lost when the server stops")
		log := memory.NewDatastore()
		a.closer = log
		a.useSharedLog(log, role.equalOptions())
		return nil
	}
	o := a.host.Postgres
	o.URL = a.opts.Datastore
	o.Name = a.opts.DatastoreName
	o.PasswordFile = a.opts.DatastorePasswordFile
	o.Logger = a.logger
	return postgres.Await(ctx, a.logger, func() error {
		log, err := postgres.Open(ctx, o)
		if err != nil {
			return err
		}
		a.closer = log
		a.useSharedLog(log, role.equalOptions())
		return nil
	})
}

func (a *assembly) openCluster(ctx context.Context, role logRole) error {
	if err := datastore.AwaitUnused(ctx, a.logger, "the --wal-dir "+a.opts.WALDir, a.lockWALDir); err != nil {
		return err
	}
	// Refuse a foreign directory before --peer-auto-tls writes into it.
	if _, err := datadir.DatabasePath(a.opts.DataDir); err != nil {
		return err
	}
	o, err := role.memberOptions()
	if err != nil {
		return err
	}
	c, err := cluster.Open(ctx, o)
	if err != nil {
		return err
	}
	a.log = c.Log()
	a.group = c
	a.closer = c
	return nil
}

// lockWALDir creates and locks the --wal-dir, if set. The lock prevents servers with different data directories from sharing it.
func (a *assembly) lockWALDir() error {
	if a.opts.WALDir == "" {
		return nil
	}
	err := syncdir.MkdirAll(a.opts.WALDir)
	if err != nil {
		return fmt.Errorf("make the directory of the Raft log: %w", err)
	}
	a.walDir, err = datastore.LockDir(a.opts.WALDir, a.logger)
	return err
}

// clusterOptions returns the options that the members of all roles have.
func (a *assembly) clusterOptions() (cluster.Options, error) {
	o, err := clusterOptionsOf(&a.opts, a.logger)
	o.Conditions = a.conditions
	o.Metrics = a.counted
	o.ClientURLs = a.ClientURLs
	return o, err
}

// useSharedLog makes the server one of the equal servers of a log.
func (a *assembly) useSharedLog(log equals.Log, o equals.Options) {
	o.Log = log
	o.Logger = a.logger
	o.Conditions = a.conditions
	a.log = log
	a.group = equals.New(o)
}

// self describes this server to its equals. It names the sockets only if no other server can have bound them.
func (a *assembly) self(bound endpoints) equals.Self {
	self := equals.Self{Name: a.opts.Name, PeerURLs: a.opts.AdvertisePeerURLs.Strings(), ClientURLs: a.ClientURLs()}
	if !a.opts.SocketOptions.ReusePort {
		self.Sockets = bound.addresses()
	}
	return self
}
