package process

import (
	"context"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/node/datastore"
)

// openLog runs the start until the log is open, and sets the assembly's group to the matching implementation.
func (s *starter) openLog(ctx context.Context, equal equals.Options) error {
	s.useFlags()
	defer func() { s.restorer = nil }() // it has the secret keys, and a listing
	if err := s.run(ctx); err != nil || hasFiles(&s.opts) {
		return err
	}
	return s.openSharedLog(ctx, equal)
}

func (a *assembly) openSharedLog(ctx context.Context, equal equals.Options) error {
	if a.opts.InMemory() {
		a.logger.Warn("all data is in memory: it is lost when the server stops")
		log := memory.NewDatastore()
		a.closer = log
		equal.Forgetful = !a.opts.FromRevisionOne
		a.useSharedLog(log, equal)
		return nil
	}
	return datastore.AwaitDatabase(ctx, a.logger, func() error {
		log, err := a.host.connect(ctx, &a.opts)
		if err != nil {
			return err
		}
		a.closer = log
		a.useSharedLog(log, equal)
		return nil
	})
}

// clusterOptions returns the options that the members of all roles have.
func (a *assembly) clusterOptions() (o cluster.Options, err error) {
	if a.peerTLS, err = a.peerTLSSettings().forPeers(); err != nil {
		return o, err
	}
	o, err = clusterOptionsOf(&a.opts, a.peerTLS, a.logger)
	o.Flags = a.memberFlags()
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
