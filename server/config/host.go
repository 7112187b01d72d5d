package config

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"time"
)

// This file has the options of "keelson host". A host takes the flags of a server, and gives them to each of its stores.

const (
	adminSocket          = "admin-socket"
	adminCAFile          = "admin-ca-file"
	idleTime             = "idle-time"
	datastoreConnections = "datastore-connections"

	defaultIdleTime             = 5 * time.Minute
	defaultDatastoreConnections = 30
	minDatastoreConnections     = 12
)

func (f *flags) host(o *Options) {
	g := f.begin("Keelson's own: keelson host")
	g.own, g.security = true, true
	f.text(&o.AdminSocket, adminSocket, "The private socket through which 'keelson store' manages a host. A host is a 'keelson host' process, "+
		"which serves many independent stores. If empty: admin.sock in --data-dir.")
	f.text(&o.AdminCAFile, adminCAFile, "The CAs that sign administrators' certificates. Administrators can run 'keelson store' against the client URLs. "+
		"Do not use these CAs for anything else.")
	f.duration(&o.IdleTime, idleTime, "How long a store stays loaded after its last connection closes. 0: 5 minutes.")
	f.uint(&o.DatastoreConnections, datastoreConnections, "How many connections to Postgres the host opens at most, for all its stores. 0: 30.")
}

// hostDefaults fills the host's options in. Without --advertise-client-urls a host names its listeners, with the machine's name for
// those on all addresses.
func (o *Options) hostDefaults() {
	if o.IdleTime == 0 {
		o.IdleTime = defaultIdleTime
	}
	if o.DatastoreConnections == 0 && o.Datastore != "" {
		o.DatastoreConnections = defaultDatastoreConnections
	}
	if o.AdvertiseClientURLs != nil && o.AdvertiseClientURLs.String() != Default().AdvertiseClientURLs.String() {
		return
	}
	o.AdvertiseClientURLs = slices.Clone(o.ListenClientURLs)
	for i, u := range o.AdvertiseClientURLs {
		if ip, err := netip.ParseAddr(u.Hostname()); err == nil && ip.IsUnspecified() {
			if name, err := os.Hostname(); err == nil {
				o.AdvertiseClientURLs[i] = at(u, name)
			}
		}
	}
}

// validateHost refuses what a host would have to ignore.
func (o *Options) validateHost() error {
	usual := Default()
	others, _ := o.Others()
	const alone = "hosts have no members. Several hosts share a --datastore"
	for _, c := range []struct {
		given     bool
		flag, why string
	}{
		{o.PKIDir != "", pkiDirFlag, "each store has certificates of its own"},
		{o.Witness != "", witnessFlag, alone},
		{o.Peers != "", peersFlag, alone},
		{len(others) > 0 || o.ClusterState != usual.ClusterState || o.InitialClusterToken != usual.InitialClusterToken, "initial-cluster and related flags", alone},
		{o.Discovers(), "discovery-endpoints or --discovery-srv", alone},
		{o.ListenPeerURLs.String() != usual.ListenPeerURLs.String() || o.AdvertisePeerURLs.String() != usual.AdvertisePeerURLs.String(), "listen-peer-urls or --initial-advertise-peer-urls", alone},
		{!o.PeerTLS.Empty() || o.PeerTLS.AutoTLS || o.PeerTLS.TrustedCAFile != "", "peer-cert-file and related flags", alone},
		{o.ForceNewCluster, "force-new-cluster", "suspend the store, and run a plain keelson on its directory"},
		{o.InMemory(), "datastore=memory:", "an unloaded store would be lost"},
		{o.Relaxed(), "sync=relaxed", "it is only for a single server"},
		{o.StandbyOf != "", standbyOf, "a host's store cannot be a standby. Copy the source with keelson migrate instead"},
		{o.WALDir != "", "wal-dir", "each store keeps its Raft log in its own directory"},
		{o.RestoreIfEmpty, restoreIfEmpty, "restore each store with keelson store restore"},
		{o.InitialRootPasswordFile != "", initialRootPassword, "each store has users of its own"},
		{len(o.ListenClientHTTPURLs) > 0, "listen-client-http-urls", "gRPC and HTTP share --listen-client-urls"},
		{o.ClientTLS.AutoTLS, "auto-tls", "give --cert-file and --key-file"},
		{len(o.ClientTLS.AllowedHostnames) > 0, "client-cert-allowed-hostname", "each store names its clients"},
		{o.EnableDistributedTracing, "enable-distributed-tracing", "the stores' traces would mix"},
	} {
		if c.given {
			return fmt.Errorf("--%s is not possible with keelson host: %s", c.flag, c.why)
		}
	}
	for _, u := range o.ListenClientURLs {
		if !secure(u) {
			return fmt.Errorf("a client's certificate chooses its store, so --listen-client-urls must use https or unixs, not %s", u.String())
		}
	}
	switch {
	case o.ClientTLS.Empty():
		return errors.New("keelson host needs --cert-file and --key-file")
	case o.EnablePprof && len(o.ListenMetricsURLs) == 0:
		return errors.New("--enable-pprof needs --listen-metrics-urls with keelson host: the profiles describe all stores, so the client URLs never have them")
	case o.IdleTime < 0:
		return errors.New("--idle-time is negative")
	case o.Datastore == "" && o.DatastoreConnections > 0:
		return errors.New("--datastore-connections is given without --datastore")
	case o.Datastore == "" && o.DatastoreName != usual.DatastoreName:
		return errors.New("--datastore-name is given without --datastore")
	case o.Datastore != "" && o.DatastoreConnections < minDatastoreConnections:
		return fmt.Errorf("--datastore-connections must be at least %d", minDatastoreConnections)
	}
	return nil
}

// hostAdvice warns a plain server of the options that only a host reads.
func (o *Options) hostAdvice() (warnings []Warning) {
	for i, given := range []bool{o.AdminSocket != "", o.AdminCAFile != "", o.IdleTime != 0, o.DatastoreConnections != 0} {
		if given {
			warnings = append(warnings, Warning{[]string{adminSocket, adminCAFile, idleTime, datastoreConnections}[i], "option has no effect: only keelson host reads it"})
		}
	}
	return warnings
}
