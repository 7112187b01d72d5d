package process

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/node/equals"
	"github.com/keelson-io/keelson/internal/selfmanage"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
)

// openLog opens the configured log as soon as no other process uses it, and sets p.group to the matching implementation.
func (p *Process) openLog(ctx context.Context) error {
	switch {
	case p.past != nil:
		p.log, p.group = p.past, p.equals(p.past)
		return nil
	case p.hasFiles():
		return p.openCluster(ctx)
	case p.opts.InMemory():
		p.logger.Warn("all data are in memory: they are lost when the server stops")
		log := memory.NewDatastore()
		p.log, p.closer, p.group = log, log, p.equals(log)
		return nil
	}
	o := p.host.Postgres
	o.URL, o.Name, o.PasswordFile, o.Logger = p.opts.Datastore, p.opts.DatastoreName, p.opts.DatastorePasswordFile, p.logger
	return postgres.Await(ctx, p.logger, func() error {
		log, err := postgres.Open(ctx, o)
		if err == nil {
			p.log, p.closer, p.group = log, log, p.equals(log)
		}
		return err
	})
}

// hasFiles reports whether the store is in this server's data directory.
func (p *Process) hasFiles() bool { return p.opts.Datastore == "" }

func (p *Process) openCluster(ctx context.Context) error {
	if err := datastore.AwaitUnused(ctx, p.logger, "the --wal-dir "+p.opts.WALDir, p.lockWALDir); err != nil {
		return err
	}
	// Refuse a foreign directory before --peer-auto-tls writes into it.
	if _, err := datastore.DatabasePath(p.opts.DataDir); err != nil {
		return err
	}
	o, err := p.clusterOptions()
	if err != nil {
		return err
	}
	p.opened = true
	c, err := cluster.Open(ctx, o)
	if err == nil {
		p.log, p.closer, p.group = c.Log(), c, c
	}
	return err
}

func (p *Process) clusterOptions() (cluster.Options, error) {
	serverTLS, clientTLS, err := p.peerTLS()
	if err != nil {
		return cluster.Options{}, err
	}
	var peers selfmanage.Peers
	if p.opts.Peers != "" {
		if peers, err = selfmanage.ParsePeers(p.opts.Peers); err != nil {
			return cluster.Options{}, fmt.Errorf("--peers: %w", err)
		}
	}
	t := p.opts.PeerTLS
	return cluster.Options{
		Peers: peers, Admission: p.admission, Recover: p.recover, ChecksPeers: !t.Empty() && (t.ClientCertAuth || t.TrustedCAFile != ""),
		Conditions: p.conditions, CompareBackup: p.backupComparer(peers),
		Flags: p.opts, Logger: p.logger, Metrics: p.counted, ClientURLs: p.ClientURLs, Joinable: p.joinable, Small: p.hosting != nil,
		Listen:  func() ([]*listen.Listener, error) { return p.listen(p.opts.ListenPeerURLs, serverTLS) },
		Dialing: peer.Dialing{TLS: clientTLS, LocalAddr: p.peerLocalAddr()},
	}, nil
}

func (p *Process) equals(log equals.Log) *equals.Group {
	self := func() equals.Self {
		self := equals.Self{Name: p.opts.Name, PeerURLs: p.opts.AdvertisePeerURLs.Strings(), ClientURLs: p.ClientURLs()}
		if !p.opts.SocketOptions.ReusePort {
			self.Sockets = p.seat()
		}
		return self
	}
	return equals.New(equals.Options{Log: log, Logger: p.logger, Conditions: p.conditions, Remedy: p.lossRemedy(), Seen: p.tenant.Seen, Self: self})
}

// lockWALDir creates and locks the --wal-dir, if set. The lock prevents servers with different data directories from sharing it.
func (p *Process) lockWALDir() error {
	if p.opts.WALDir == "" {
		return nil
	}
	err := syncdir.MkdirAll(p.opts.WALDir)
	if err != nil {
		return fmt.Errorf("make the directory of the Raft log: %w", err)
	}
	p.walDir, err = datastore.LockDir(p.opts.WALDir, p.logger)
	return err
}

// raftDefaults sets each Raft snapshot option that is 0 to its default value, and logs the change, as etcd does.
func (p *Process) raftDefaults() {
	usual := config.Default()
	if o := &p.opts; o.SnapshotCount == 0 {
		o.SnapshotCount = usual.SnapshotCount
		p.logger.Info("updating snapshot-count to default", "given-snapshot-count", 0, "updated-snapshot-count", o.SnapshotCount)
	}
	if o := &p.opts; o.SnapshotCatchUpEntries == 0 {
		o.SnapshotCatchUpEntries = usual.SnapshotCatchUpEntries
		p.logger.Info("updating snapshot catch-up entries to default", "given-snapshot-catchup-entries", 0, "updated-snapshot-catchup-entries", o.SnapshotCatchUpEntries)
	}
}

var errSharedDatastore = errors.New("servers that share a --datastore find each other there")

// refuseOthers rejects --datastore if discovery is enabled or --initial-cluster lists other members. Those settings would have no effect.
func refuseOthers(o config.Options) error {
	switch others, err := o.Others(); {
	case err != nil:
		return err
	case o.InMemory() && (len(others) > 0 || o.Discovers()):
		return errors.New("a server with --datastore=memory: cannot have other members: remove them from --initial-cluster, and use no discovery")
	case len(others) > 0 && o.Datastore != "":
		return fmt.Errorf("--initial-cluster names other members (%s): %w: name this member only, or none", strings.Join(others, ", "), errSharedDatastore)
	case o.Discovers() && o.Datastore != "":
		return fmt.Errorf("--discovery-endpoints and --discovery-srv are not possible with --datastore: %w", errSharedDatastore)
	}
	return nil
}
