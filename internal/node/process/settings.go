package process

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/token"
	"github.com/keelson-io/keelson/internal/status/serverinfo"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
)

// This file translates the flags into the settings of the parts.

// hasFiles reports whether the store is in this server's data directory.
func hasFiles(o *config.Options) bool { return o.Datastore == "" }

func clientTLSOf(o *config.Options, logger *slog.Logger) tlsSettings {
	s := sharedTLSOf(o, logger)
	s.files = o.ClientTLS
	s.advertised = o.AdvertiseClientURLs
	s.selfSigned = selfSignedOf(o, "client", o.ListenClientURLs)
	return s
}

func peerTLSOf(o *config.Options, logger *slog.Logger) tlsSettings {
	s := sharedTLSOf(o, logger)
	s.files = o.PeerTLS
	s.advertised = o.AdvertisePeerURLs
	s.selfSigned = selfSignedOf(o, "peer", o.ListenPeerURLs)
	if o.Peers != "" && o.PKIDir == "" {
		s.clientCAFile = o.ClientTLS.TrustedCAFile
	}
	return s
}

func sharedTLSOf(o *config.Options, logger *slog.Logger) tlsSettings {
	return tlsSettings{
		cipherSuites: o.CipherSuiteIDs, minVersion: o.TLSMinVersion, maxVersion: o.TLSMaxVersion, machine: o.Machine, logger: logger,
	}
}

func selfSignedOf(o *config.Options, folder string, urls config.URLs) selfSignedSettings {
	return selfSignedSettings{dir: filepath.Join(o.DataDir, datadir.Fixtures, folder), urls: urls, years: o.SelfSignedCertValidity}
}

func socketSettingsOf(o *config.Options, logger *slog.Logger) socketSettings {
	// As in etcd, a client certificate on the metrics URLs must match the address that the client connects from.
	metricsTLS := clientTLSOf(o, logger)
	metricsTLS.checkClientSAN = true
	return socketSettings{
		binder:      binder{machine: o.Machine, options: o.SocketOptions, logger: logger},
		clientURLs:  o.ListenClientURLs,
		httpURLs:    o.ListenClientHTTPURLs,
		metricsURLs: o.ListenMetricsURLs,
		clientTLS:   clientTLSOf(o, logger),
		metricsTLS:  metricsTLS,
	}
}

func serverOptionsOf(o *config.Options, host Host) listen.ServerOptions {
	return listen.ServerOptions{
		Name:                 clientEndpoint, // etcd logs all endpoints as "client"
		Log:                  host.Logger,
		StopTimeout:          cmp.Or(host.StopTimeout, o.RequestTimeout()),
		MaxConcurrentStreams: o.MaxConcurrentStreams,
	}
}

func probeSettingsOf(o *config.Options, host Host) probeSettings {
	s := probeSettings{sockets: socketSettingsOf(o, host.Logger), server: serverOptionsOf(o, host)}
	if o.ClientTLS.AutoTLS && hasFiles(o) {
		s.autoTLSDir = o.DataDir
	}
	return s
}

func nameplateOf(o *config.Options) serverinfo.Info {
	text := serverinfo.Info{
		Name:             o.Name,
		ClientURLs:       slices.Concat(o.ListenClientURLs.Strings(), o.AdvertiseClientURLs.Strings()),
		ClientCAFile:     absoluteIfSet(o.ClientTLS.TrustedCAFile),
		RootPasswordFile: absoluteIfSet(o.InitialRootPasswordFile),
		Settings:         shownSettingsOf(o),
	}
	add := func(cert, key string) {
		if cert != "" {
			text.KeyPairs = append(text.KeyPairs, serverinfo.KeyPair{CertFile: absoluteIfSet(cert), KeyFile: absoluteIfSet(key)})
		}
	}
	for _, t := range []config.TLS{o.ClientTLS, o.PeerTLS} {
		add(t.ClientCertFile, t.ClientKeyFile)
		add(t.CertFile, t.KeyFile)
	}
	return text
}

func shownSettingsOf(o *config.Options) *serverinfo.Settings {
	s := &serverinfo.Settings{Peers: o.Peers, Backup: shownBackupOf(o), PKIDir: absoluteIfSet(o.PKIDir)}
	switch {
	case hasFiles(o):
		s.DataDir = absoluteIfSet(o.DataDir)
		s.WALDir = absoluteIfSet(o.WALDir)
	case !o.InMemory():
		s.Database = &serverinfo.Database{URL: datastore.PublicURL(o.Datastore), Name: o.DatastoreName, PasswordFile: absoluteIfSet(o.DatastorePasswordFile)}
	}
	return s
}

func shownBackupOf(o *config.Options) serverinfo.Backup {
	d := o.BackupDestination().Pinned() // a command cannot read the server's profile
	// A server refuses a secret in these flags, but its nameplate may be up before that.
	if d.Access().S3.HasLogin() || agekeys.HasSecret(o.BackupIdentityFile) || slices.ContainsFunc(o.BackupRecipients, agekeys.HasSecret) {
		return serverinfo.Backup{}
	}
	b := serverinfo.BackupIn(d)
	b.Store, b.IdentityFile = o.BackupStore, absoluteIfSet(o.BackupIdentityFile)
	b.Recipients, b.Unencrypted = o.BackupRecipients, o.BackupUnencrypted
	return b
}

func waitReporterOf(o *config.Options, host Host) *waitReporter {
	return &waitReporter{tellsSystemd: host.OwnsProcess, readyAtOnce: o.Peers != ""}
}

// clusterOptionsOf returns what a server needs to talk to other members, whether or not it has a store.
func clusterOptionsOf(o *config.Options, tls peerTLS, logger *slog.Logger) (cluster.Options, error) {
	if _, err := selfmanage.ParsePeers(o.Peers); err != nil && o.Peers != "" {
		return cluster.Options{}, fmt.Errorf("--peers: %w", err)
	}
	sockets := binder{machine: o.Machine, options: o.SocketOptions, logger: logger}
	return cluster.Options{
		Logger:      logger,
		ChecksPeers: !o.PeerTLS.Empty() && (o.PeerTLS.ClientCertAuth || o.PeerTLS.TrustedCAFile != ""),
		Listen:      func() ([]*listen.Listener, error) { return sockets.listen(o.ListenPeerURLs, tls.server) },
		Dialing:     peer.Dialing{Machine: o.Machine, TLS: tls.client.Config, LocalAddr: peerLocalAddr(o.FeatureGates, o.AdvertisePeerURLs, logger)},
	}, nil
}

// tokensOf returns the provider of --auth-token. It sets the TTL and the machine in t.
func tokensOf(o *config.Options, t token.Options) (token.Provider, error) {
	t.TTL = time.Duration(o.AuthTokenTTL) * time.Second
	t.Machine = o.Machine
	tokens, err := token.New(o.AuthToken, t)
	if err != nil {
		return nil, fmt.Errorf("--auth-token: %w", err)
	}
	return tokens, nil
}

// standbyOf returns how the source of --standby-of is reached, or nil.
func standbyOf(o *config.Options) *etcdclient.Options {
	if o.StandbyOf == "" {
		return nil
	}
	return &etcdclient.Options{
		Endpoints: o.StandbyEndpoints(), CAFile: o.StandbyCAFile, CertFile: o.StandbyCertFile, KeyFile: o.StandbyKeyFile, Machine: o.Machine,
		FlagPrefix: "standby-",
	}
}

func snapshotDirsOf(o *config.Options, logger *slog.Logger) snapshotDirs {
	dirs := snapshotDirs{given: o.SnapshotDir, logger: logger}
	if hasFiles(o) {
		dirs.member = datadir.MemberDir(o.DataDir)
	}
	return dirs
}

func backupPlaceOf(o *config.Options, host Host) backupPlace {
	place := backupPlace{Destination: host.reaching(o.BackupDestination())}
	if hasFiles(o) {
		place.storeDirs = []string{o.DataDir}
		if o.WALDir != "" {
			place.storeDirs = append(place.storeDirs, o.WALDir)
		}
	}
	return place
}

// witnessOf returns the place of --witness, or nil. It does not access the place, which may hang or be unmounted.
func witnessOf(o *config.Options, host Host) (witness.Backend, error) {
	d, err := o.WitnessDestination()
	if err != nil || !d.IsSet() {
		return nil, err
	}
	return witness.Open(host.reaching(d))
}

// scheduleSettingsOf checks the flags of the scheduled backups. It returns nil without a schedule.
func scheduleSettingsOf(o *config.Options, host Host) (s *scheduleSettings, err error) {
	if o.BackupSchedule == "" {
		return nil, nil
	}
	s = &scheduleSettings{
		machine:      o.Machine,
		scheduleText: o.BackupSchedule,
		place:        backupPlaceOf(o, host),
		keep:         backup.Keep{Count: o.BackupKeep, For: o.BackupKeepFor},
		recipients:   o.BackupRecipients,
		unencrypted:  o.BackupUnencrypted,
		forced:       o.ForceNewCluster,
	}
	if s.schedule, err = backup.ParseSchedule(o.BackupSchedule); err != nil {
		return nil, fmt.Errorf("--backup-schedule: %w", err)
	}
	if s.target, err = s.place.openTarget(); err != nil {
		return nil, err
	}
	return s, nil
}

// continuousOptionsOf translates the flags of the continuous backup. It returns nil if that backup is off.
func continuousOptionsOf(o *config.Options, host Host) (s *ship.Options, err error) {
	if o.BackupContinuous == 0 {
		return nil, nil
	}
	s = &ship.Options{
		Interval:    o.BackupContinuous,
		KeepFor:     o.BackupKeepFor,
		Unencrypted: o.BackupUnencrypted,
		Machine:     o.Machine,
	}
	s.Chosen, _ = archive.ParseStoreID(o.BackupStore) // restoreIfEmpty.check has checked it
	if s.Recipients, err = agekeys.Recipients(o.BackupRecipients); err != nil {
		return nil, fmt.Errorf("--backup-recipient: %w", err)
	}
	target, err := backupPlaceOf(o, host).openTarget()
	s.Place = target
	s.SnapshotsEncrypted = func(ctx context.Context) (bool, error) { return snapshotsEncrypted(ctx, target) }
	return s, err
}

// setRaftDefaults sets each Raft snapshot option that is 0 to its default value, and logs the change, as etcd does.
func setRaftDefaults(o *config.Options, logger *slog.Logger) {
	usual := config.Default()
	if o.SnapshotCount == 0 {
		o.SnapshotCount = usual.SnapshotCount
		logger.Info("updating snapshot-count to default", "given-snapshot-count", 0, "updated-snapshot-count", o.SnapshotCount)
	}
	if o.SnapshotCatchUpEntries == 0 {
		o.SnapshotCatchUpEntries = usual.SnapshotCatchUpEntries
		logger.Info("updating snapshot catch-up entries to default", "given-snapshot-catchup-entries", 0, "updated-snapshot-catchup-entries", o.SnapshotCatchUpEntries)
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

// refuseUnprotected keeps a server from serving the data of "keelson init" to anybody after its settings were lost. The directory of the
// certificates is the evidence, because it outlasts the settings, and all versions of init have made it.
func refuseUnprotected(o *config.Options) error {
	verifies := o.ClientTLS.TrustedCAFile != "" || o.ClientTLS.ClientCertAuth
	if o.InMemory() || verifies && slices.ContainsFunc(o.ListenClientURLs, secure) {
		return nil
	}
	dir := pki.Beside(o.DataDir)
	if dir == "" {
		return nil
	}
	if real, err := filepath.EvalSymlinks(o.DataDir); filepath.Base(o.DataDir) != "data" && (err != nil || filepath.Base(real) != "data") {
		return fmt.Errorf("these settings would serve the data without client certificates, but it lies beside %s, which keelson init or keelson join has made. "+
			"If this is a copy, move it to another directory. Otherwise start the server with the keelson.yaml of that command", dir)
	}
	return fmt.Errorf("these settings would serve the data without client certificates, but keelson init or keelson join has set this server up with %s. "+
		"Start it with the keelson.yaml of that command, which has pki-dir and an https URL in listen-client-urls. "+
		"Under systemd, /etc/keelson/keelson.env needs the line ETCD_CONFIG_FILE=/etc/keelson/keelson.yaml. "+
		"To use other certificates, give --cert-file, --key-file and --trusted-ca-file. To serve without them, move %[1]s away", dir)
}

// listenURLs returns the URLs that a start binds on the system's network.
func listenURLs(o *config.Options) config.URLs {
	if o.Machine.Network != nil {
		return nil
	}
	urls := slices.Concat(o.ListenClientURLs, o.ListenClientHTTPURLs, o.ListenMetricsURLs)
	if hasFiles(o) {
		urls = append(urls, o.ListenPeerURLs...)
	}
	return urls
}

func clientURLSettingsOf(o *config.Options, host Host) clientURLSettings {
	return clientURLSettings{
		addressSettings: addressSettingsOf(o), machine: o.Machine, tls: o.ClientTLS, advertiseBound: host.AdvertiseBound,
		listenURLs: o.ListenClientURLs, advertiseURLs: o.AdvertiseClientURLs, otherURLs: slices.Concat(o.ListenPeerURLs, o.ListenMetricsURLs),
	}
}

// excerptsOf returns the keeper's place in the backup, or nil. It does not access it.
func excerptsOf(f *config.Options, host Host) (pki.ExcerptStorage, error) {
	place := backupPlaceOf(f, host)
	if !place.IsSet() {
		return nil, nil
	}
	return place.openTarget()
}

// keeperOptionsOf returns the options that follow from the flags alone.
func keeperOptionsOf(f *config.Options) pki.KeeperOptions {
	// The URLs are sorted, so one with http comes first. Validate has seen one with https.
	secure := slices.IndexFunc(f.AdvertiseClientURLs, func(u url.URL) bool { return u.Scheme == "https" })
	o := pki.KeeperOptions{
		Dir: f.PKIDir, Self: pki.Self{Name: f.Name, Address: trust.Address{ClientURL: f.AdvertiseClientURLs[secure].String()}},
		Witness: f.Witness != "", Machine: f.Machine,
		Installation: pki.Installation{ConfigFile: absoluteIfSet(f.ConfigFile), DataDir: absoluteIfSet(f.DataDir), Dir: setUpDir(f)},
	}
	if f.Datastore != "" {
		o.Installation.Datastore = cmp.Or(datastore.PublicURL(f.Datastore), "URL")
		o.Installation.DatastoreName = f.DatastoreName
		o.Installation.PasswordFile = absoluteIfSet(f.DatastorePasswordFile)
	}
	if f.Peers != "" {
		o.Self.PeerURL = f.AdvertisePeerURLs[0].String()
	}
	for _, u := range f.AdvertiseClientURLs {
		if host := certifiedHost(u); host != "" {
			o.Hosts = append(o.Hosts, host)
		}
	}
	return o
}
