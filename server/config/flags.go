package config

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/url"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/settings"
)

// group is a heading of the help text and the flags below it, in order.
type group struct {
	title    string
	flags    []string
	own      bool // the flags exist only in Keelson
	unused   bool // the flags have no effect
	security bool // the flags protect data: see guards.go
}

// flags holds a server's flags and their order in the help text. As in etcd, the forms -name, --name and --name=value all work.
type flags struct {
	*flag.FlagSet
	options *Options // filled by parsing
	groups  []group
	file    string
	show    bool
}

const (
	configFile        = "config-file"
	discoveryPassword = "discovery-password"
	backupSchedule    = "backup-schedule"
	backupTo          = "backup-to"
	backupContinuous  = "backup-continuous"
	backupRecipient   = "backup-recipient"
	backupUnencrypted = "backup-unencrypted"
	backupIdentity    = "backup-identity-file"
	backupStore       = "backup-store"
	backupSSE         = "backup-s3-sse"
	backupKMSKey      = "backup-s3-sse-kms-key-id"
	restoreIfEmpty    = "restore-if-empty"
)

// newFlags defines all flags. Parsing stores their values in o.
func newFlags(o *Options) *flags {
	f := &flags{FlagSet: flag.NewFlagSet("keelson", flag.ContinueOnError), options: o}
	f.SetOutput(io.Discard)
	f.Usage = func() {}
	f.begin("General")
	f.text(&f.file, configFile, "A YAML file with the options. Its keys are the flags' names, or the keys of etcd's configuration file. "+
		"All other flags and variables are then ignored. Give each duration in it a unit, as in 24h or 7d: a bare number means nanoseconds, as in etcd.")
	f.boolean(&f.show, "version", "Print the version of Keelson, and of the etcd that it is compatible with.")
	f.member(o)
	f.limits(o)
	f.clustering(o)
	f.discovery(o)
	f.security(o)
	f.peerSecurity(o)
	f.auth(o)
	f.monitoring(o)
	f.logging(o)
	f.tracing(o)
	f.compaction(o)
	f.unsafe(o)
	f.ours(o)
	f.pki(o)
	f.selfManaged(o)
	f.firstRoot(o)
	f.backups(o)
	f.standby(o)
	f.host(o)
	f.inert()
	f.aliases()
	f.obsolete()
	return f
}

func (f *flags) begin(title string) *group {
	f.groups = append(f.groups, group{title: title})
	return &f.groups[len(f.groups)-1]
}

// own reports whether the named flag exists only in Keelson.
func (f *flags) own(name string) bool {
	return slices.ContainsFunc(f.groups, func(g group) bool { return g.own && slices.Contains(g.flags, name) })
}

// given returns the flags that were set.
func (f *flags) given() map[string]bool {
	given := map[string]bool{}
	f.Visit(func(fl *flag.Flag) { given[fl.Name] = true })
	return given
}

func (f *flags) addToGroup(name string) {
	last := &f.groups[len(f.groups)-1]
	last.flags = append(last.flags, name)
}

func (f *flags) value(v flag.Value, name, usage string) { f.Var(v, name, usage); f.addToGroup(name) }

func (f *flags) text(p *string, name, usage string) {
	f.StringVar(p, name, *p, usage)
	f.addToGroup(name)
}

func (f *flags) boolean(p *bool, name, usage string) {
	f.BoolVar(p, name, *p, usage)
	f.addToGroup(name)
}

func (f *flags) uint(p *uint, name, usage string) { f.UintVar(p, name, *p, usage); f.addToGroup(name) }

func (f *flags) int(p *int, name, usage string) { f.IntVar(p, name, *p, usage); f.addToGroup(name) }

func (f *flags) uint64(p *uint64, name, usage string) {
	f.Uint64Var(p, name, *p, usage)
	f.addToGroup(name)
}

func (f *flags) duration(p *time.Duration, name, usage string) {
	f.value(human.DurationFlag(p), name, usage)
}

func (f *flags) member(o *Options) {
	f.begin("Member")
	f.text(&o.Name, "name", "This member's name.")
	f.text(&o.DataDir, "data-dir", "The directory for the data. '<name>.etcd' if empty.")
	f.value(&o.ListenClientURLs, "listen-client-urls",
		"URLs to serve clients on, separated by commas: http, https, unix or unixs. gRPC and HTTP share them, unless --listen-client-http-urls is given.")
	f.value(&o.ListenClientHTTPURLs, "listen-client-http-urls",
		"URLs to serve HTTP on. --listen-client-urls then serves gRPC only.")
	f.value(&o.ListenPeerURLs, "listen-peer-urls", "URLs to serve the other members on.")
	f.boolean(&o.EnableGRPCGateway, "enable-grpc-gateway", "Serve the API as JSON under /v3/.")
	f.boolean(&o.SocketOptions.ReusePort, "socket-reuse-port", "Allow several processes to listen on one port (SO_REUSEPORT).")
	f.boolean(&o.SocketOptions.ReuseAddress, "socket-reuse-address", "Listen on an address that is still in TIME_WAIT (SO_REUSEADDR).")
	f.value(o.FeatureGates, "feature-gates",
		"etcd's feature gates, as name=true|false, separated by commas. InitialCorruptCheck: a member compares its data with the other members before it "+
			"serves. CompactHashCheck: the leader compares all members after compactions. SetMemberLocalAddr: a member connects to the others from the address "+
			"of --initial-advertise-peer-urls. The other gates have no effect.")
}

func (f *flags) limits(o *Options) {
	f.begin("Limits")
	f.value(human.SizeFlag(&o.QuotaBackendBytes), "quota-backend-bytes",
		"The largest size of the store, in bytes or with a unit, such as 8GiB. Beyond this size, writes are refused, and the NOSPACE alarm is raised. "+
			"0: 2 GiB. A negative number: no limit.")
	f.uint(&o.BootstrapDefragThreshold, "bootstrap-defrag-threshold-megabytes", "Defragment the store before serving if that would free at least this many megabytes. 0: never.")
	f.uint(&o.MaxTxnOps, "max-txn-ops", "The largest number of operations in a transaction.")
	f.value(human.SizeFlag(&o.MaxRequestBytes), "max-request-bytes", "The largest request, in bytes or with a unit, such as 10MiB.")
	f.value(uint32Value{&o.MaxConcurrentStreams}, "max-concurrent-streams", "The largest number of concurrent streams on a connection.")
	f.duration(&o.GRPCKeepAliveMinTime, "grpc-keepalive-min-time", "The shortest interval at which a client may send pings.")
	f.duration(&o.GRPCKeepAliveInterval, "grpc-keepalive-interval", "The interval between two pings to a client. 0: no pings.")
	f.duration(&o.GRPCKeepAliveTimeout, "grpc-keepalive-timeout", "How long a client may take to respond to a ping. 0: no pings.")
	f.duration(&o.WatchProgressNotifyInterval, "watch-progress-notify-interval",
		"The interval of progress notifications, for watches that ask for them. 0: 10m.")
	f.duration(&o.WarningApplyDuration, "warning-apply-duration", "Log a warning if a commit, or a request to the store, takes longer.")
	f.duration(&o.WarningUnaryRequestDuration, "warning-unary-request-duration", "Log a warning if a client's request takes longer.")
}

func (f *flags) clustering(o *Options) {
	f.begin("Clustering")
	f.value(&o.AdvertiseClientURLs, "advertise-client-urls",
		"URLs at which clients reach this member. Required with --listen-client-urls, unless --peers is given.")
	f.value(&o.AdvertisePeerURLs, "initial-advertise-peer-urls", "URLs at which the other members reach this one.")
	f.text(&o.InitialCluster, "initial-cluster",
		"The first members of the cluster, as name=peer-url, separated by commas. Read only if this member has no data.")
	f.value(choice{&o.ClusterState, []string{ClusterStateNew, ClusterStateExisting}}, "initial-cluster-state",
		"'new' to start a new cluster, 'existing' to join one. Read only if this member has no data.")
	f.text(&o.InitialClusterToken, "initial-cluster-token", "A string that distinguishes this cluster from others.")
	f.boolean(&o.StrictReconfigCheck, "strict-reconfig-check", "Reject membership changes that would cause a loss of quorum.")
	f.int(&o.MaxLearners, "max-learners", "The largest number of learners in a cluster.")
	f.uint(&o.HeartbeatInterval, "heartbeat-interval", "Milliseconds between two heartbeats of the leader.")
	f.uint(&o.ElectionTimeout, "election-timeout", "Milliseconds without a heartbeat before a member starts an election.")
	f.boolean(&o.PreVote, "pre-vote", "Start an election only if it can be won. Without pre-vote, a member that can send but not receive messages forces "+
		"every leader to step down.")
	f.uint64(&o.SnapshotCount, "snapshot-count", "The number of Raft entries after which the Raft log is truncated. A single server ignores it.")
	f.uint64(&o.SnapshotCatchUpEntries, "snapshot-catchup-entries", "The number of Raft entries that are kept for slow followers when the Raft log is truncated.")
	f.text(&o.WALDir, "wal-dir", "A separate directory for the Raft log, for example on another disk.")
	f.duration(&o.RaftReadTimeout, "raft-read-timeout", "Accepted, but has no effect.")
	f.duration(&o.RaftWriteTimeout, "raft-write-timeout", "Accepted, but has no effect.")
	f.duration(&o.CorruptCheckTime, "corrupt-check-time", "The interval at which the leader compares the data of all members. Each member reads all of its data for that. 0: never.")
	f.duration(&o.CompactHashCheckTime, "compact-hash-check-time", "How often the leader checks whether there was a compaction. "+
		"After a compaction, it compares the members' data. See CompactHashCheck in --feature-gates.")
}

func (f *flags) security(o *Options) {
	t := &o.ClientTLS
	f.begin("TLS for clients").security = true
	f.text(&t.CertFile, "cert-file", "The server's certificate. All TLS files are reloaded when they change.")
	f.text(&t.KeyFile, "key-file", "The key of that certificate.")
	f.boolean(&t.AutoTLS, "auto-tls", "Create a self-signed certificate if none is given.")
	f.uint(&o.SelfSignedCertValidity, "self-signed-cert-validity", "How many years a self-signed certificate is valid.")
	f.boolean(&t.ClientCertAuth, "client-cert-auth", "Require a client certificate, signed by a CA in --trusted-ca-file. Without that file, the system's CAs are trusted.")
	f.text(&t.TrustedCAFile, "trusted-ca-file", "The CAs that verify client certificates.")
	f.text(&t.CRLFile, "client-crl-file", "A revocation list for client certificates.")
	f.value(words{&t.AllowedHostnames}, "client-cert-allowed-hostname", "Host names, separated by commas. A client certificate must have one of them.")
	f.text(&t.ClientCertFile, "client-cert-file", "The certificate for connections of this server to itself. --cert-file if empty.")
	f.text(&t.ClientKeyFile, "client-key-file", "The key of that certificate.")
	f.value(words{&o.CipherSuites}, "cipher-suites", "Cipher suites for TLS 1.2, by Go's names, separated by commas. If empty: all that Go considers safe.")
	f.text(&o.TLSMinVersion, "tls-min-version", "The lowest version of TLS: TLS1.2 or TLS1.3.")
	f.text(&o.TLSMaxVersion, "tls-max-version", "The highest version of TLS: TLS1.2 or TLS1.3. If empty: the highest known.")
	f.value(origins{&o.CORS}, "cors", "Origins from which browsers may call, separated by commas, or *.")
	f.value(&o.HostWhitelist, "host-whitelist", "The allowed Host headers of HTTP requests without TLS, separated by commas, or *.")
}

func (f *flags) peerSecurity(o *Options) {
	t := &o.PeerTLS
	f.begin("TLS between members").security = true
	f.text(&t.CertFile, "peer-cert-file", "This member's certificate for connections between members.")
	f.text(&t.KeyFile, "peer-key-file", "The key of that certificate.")
	f.boolean(&t.AutoTLS, "peer-auto-tls", "Create a self-signed certificate if none is given.")
	f.boolean(&t.ClientCertAuth, "peer-client-cert-auth", "Require other members to present a certificate signed by a CA in --peer-trusted-ca-file.")
	f.text(&t.TrustedCAFile, "peer-trusted-ca-file", "The CAs that verify the certificates of other members.")
	f.text(&t.CRLFile, "peer-crl-file", "A revocation list for certificates of members.")
	f.value(words{&t.AllowedCNs}, "peer-cert-allowed-cn", "Common names, separated by commas. A member's certificate must have one of them.")
	f.value(words{&t.AllowedHostnames}, "peer-cert-allowed-hostname", "Host names, separated by commas. A member's certificate must have one of them.")
	f.boolean(&t.SkipClientSANVerify, "peer-skip-client-san-verification", "Do not check that a member connects from a host that its certificate names.")
	f.text(&t.ClientCertFile, "peer-client-cert-file", "The certificate for connections to other members. --peer-cert-file if empty.")
	f.text(&t.ClientKeyFile, "peer-client-key-file", "The key of that certificate.")
}

func (f *flags) auth(o *Options) {
	f.begin("Authentication").security = true
	f.text(&o.AuthToken, "auth-token", "The kind of token and its options: 'simple' or 'jwt,…'.")
	f.uint(&o.AuthTokenTTL, "auth-token-ttl", "How many seconds a simple token is valid.")
	f.uint(&o.BcryptCost, "bcrypt-cost", "The cost of hashing a password with bcrypt: 4 to 31.")
}

func (f *flags) monitoring(o *Options) {
	f.begin("Profiling and monitoring")
	f.boolean(&o.EnablePprof, "enable-pprof", "Serve Go's profiles under /debug/pprof/ on the client URLs.")
	f.text(&o.Metrics, "metrics", "'basic', or 'extensive' to add histograms of the RPCs.")
	f.value(&o.ListenMetricsURLs, "listen-metrics-urls",
		"More URLs for /metrics, /health, /livez and /readyz. https URLs use the same certificates as the client URLs.")
}

func (f *flags) logging(o *Options) {
	f.begin("Logging")
	f.text(&o.Logger, "logger", "Only 'zap', the name of etcd's logger. --log-format chooses the format.")
	f.text(&o.LogLevel, "log-level", "debug, info, warn (or warning), error, panic or fatal.")
	f.text(&o.LogFormat, "log-format", "json or console.")
	f.value(set{&o.LogOutputs}, "log-outputs", "stderr, stdout, systemd/journal or paths of files, separated by commas. If empty or 'default': stderr.")
	f.boolean(&o.EnableLogRotation, "enable-log-rotation", "Rotate the log file. --log-outputs must name exactly one file.")
	f.text(&o.LogRotationJSON, "log-rotation-config-json",
		"How to rotate: maxsize in MB, maxage in days, maxbackups (0: no limit), localtime, compress.")
}

func (f *flags) compaction(o *Options) {
	f.begin("Compaction")
	f.text(&o.AutoCompactionMode, "auto-compaction-mode", "The unit of --auto-compaction-retention: 'periodic' (time) or 'revision'.")
	f.text(&o.AutoCompactionRetention, "auto-compaction-retention",
		"How much history a compaction keeps: a duration or a number of hours in mode periodic, a number of revisions in mode revision. 0: no compaction.")
	f.int(&o.CompactionBatchLimit, "compaction-batch-limit", "Accepted, but has no effect: the server paces a compaction itself.")
	f.duration(&o.CompactionSleepInterval, "compaction-sleep-interval", "Accepted, but has no effect: the server paces a compaction itself.")
}

func (f *flags) unsafe(o *Options) {
	f.begin("Unsafe")
	f.boolean(&o.ForceNewCluster, "force-new-cluster", "Remove all other members, and continue as a one-member cluster. For disaster recovery only.")
	f.boolean(&o.UnsafeNoFsync, "unsafe-no-fsync", "No effect. For a slow disk, see --sync.")
}

func (f *flags) ours(o *Options) {
	f.begin("Keelson's own").own = true
	f.text(&o.Datastore, "datastore", "The URL of a PostgreSQL database for the data, such as postgres://user@host/database?sslmode=verify-full, with "+
		"libpq's parameters. Several servers may share it. With the value 'memory:', all data is kept in memory, and is lost when the server stops. "+
		"If empty, the data is in an SQLite file under --data-dir.")
	f.text(&o.DatastoreName, "datastore-name", "The PostgreSQL schema in the --datastore database. Each cluster needs its own.")
	f.duration(&o.HistoryRetention, "history-retention", "How long to keep old values for 'keelson history' and 'keelson rewind', even after a "+
		"compaction. Use the same value on all servers. Old values count toward --quota-backend-bytes, and are dropped early when the store is nearly "+
		"full. 0: keep none.")
	f.boolean(&o.HistoryCertificateNames, "history-certificate-names", "While authentication is off, record the name from the client's certificate with "+
		"each put, for 'keelson history'. Deletes record that name even without this flag. Use the same value on all servers.")
	f.boolean(&o.MetricsNamePrefixes, "metrics-name-prefixes", "Show key prefixes in /metrics even if authentication is enabled, "+
		"if the metrics port is less protected than the client port, or if --enable-grpc-gateway is off.")
	f.duration(&o.PatrolInterval, "patrol-interval", "How often the server slowly reads the whole store in the background, to detect corruption. "+
		"The first scan begins 5 minutes after the start. 0: never.")
	f.text(&o.DatastorePasswordFile, "datastore-password-file", "A file with the database's password. It is read for every connection. PGPASSWORD and libpq's passfile work too.")
	f.uint64(&o.ForceNewClusterBump, "force-new-cluster-bump-revision", "With --force-new-cluster: raise the revision by this much, and compact at "+
		"the new revision, so that all clients relist. Use 1000000000 for Kubernetes. Without --force-new-cluster it has no effect.")
	f.value(human.SizeFlag(&o.AnswerBudgetBytes), "answer-budget-bytes", "How much memory unsent responses larger than 1 MiB may use in total, in bytes or "+
		"with a unit, such as 512MiB. Beyond this limit, further large requests wait. 0: an eighth of Go's memory limit (GOMEMLIMIT), "+
		"but at least 16 MiB and at most 256 MiB. A negative number: no limit.")
	f.text(&o.SnapshotDir, "snapshot-dir", "A directory for the temporary file of a snapshot. If empty: the member directory under --data-dir, or TMPDIR with --datastore.")
	f.sync(o)
	f.boolean(&o.NoDirectIO, "no-direct-io", "Write the Raft log of a single server through the page cache, instead of with direct I/O. "+
		"Use this on a disk that is slow at 512-byte writes. Members of a cluster always use the page cache.")
}

func (f *flags) backups(o *Options) {
	g := f.begin("Keelson's own: backups")
	g.own, g.security = true, true
	f.duration(&o.BackupContinuous, backupContinuous, "Back up every change. The value is the longest delay before a change is uploaded: "+
		"from 10ms to 1h, such as 5s. 0: no continuous backup.")
	f.text(&o.BackupSchedule, backupSchedule, "When to back up a snapshot: five fields as in crontab, @daily, or '@every 6h'. "+
		"To set the time zone, begin with CRON_TZ=Zone/Name. A backup that was missed while no server was running is made at startup. "+
		"In a cluster only the leader makes backups.")
	f.text(&o.BackupTo, backupTo, "The destination of backups: a directory, or s3://BUCKET/PREFIX in any S3 service.")
	f.text(&o.BackupS3.Endpoint, "backup-s3-endpoint", "The URL of the S3 service. If empty: AWS_ENDPOINT_URL, the AWS profile's endpoint_url, or Amazon's.")
	f.text(&o.BackupS3.Region, "backup-s3-region", "The bucket's region. If empty: AWS_REGION, or what the S3 service reports.")
	f.text(&o.BackupS3.Addressing, "backup-s3-addressing", "The S3 addressing style: virtual (bucket in the host name) or path. "+
		"If empty or auto: virtual for Amazon, Google and Alibaba, and path elsewhere.")
	f.text(&o.BackupS3.CredentialsFile, "backup-s3-credentials-file", "An AWS credentials file, which you can replace without a restart. The profile is AWS_PROFILE, or 'default'. "+
		"If empty: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, the files in ~/.aws, or an IAM role.")
	f.text(&o.BackupS3.CAFile, "backup-s3-trusted-ca-file", "CAs for the S3 service's certificate, in addition to the system's CAs.")
	f.int(&o.BackupKeep, "backup-keep", "How many scheduled snapshots to keep. Older ones are removed after a new one was verified, unless "+
		"--backup-keep-for keeps them. 0: only --backup-keep-for applies. If that is 0 too, all are kept.")
	f.duration(&o.BackupKeepFor, "backup-keep-for", "Keep every scheduled snapshot that is not older than this. This is also the retention period of the continuous backup.")
	f.value(recipients{&o.BackupRecipients}, backupRecipient, "Encrypt all backups to this age public key: age1…, as age-keygen prints it. "+
		"Repeat the flag, or separate keys by commas, for up to 32 keys. The secret key of any one of them decrypts the backups.")
	f.boolean(&o.BackupUnencrypted, backupUnencrypted, "Stop encrypting backups. If the existing backups are encrypted, a server that has neither "+
		"this flag nor --backup-recipient uploads nothing.")
	f.text(&o.BackupS3.SSE, backupSSE, "Ask the bucket to encrypt each upload: AES256 (SSE-S3) or aws:kms (SSE-KMS). If empty, the bucket's default applies.")
	f.text(&o.BackupS3.SSEKMSKeyID, backupKMSKey, "The ID or ARN of the key for aws:kms. If empty, the bucket chooses the key.")
	f.boolean(&o.RestoreIfEmpty, restoreIfEmpty, "If the server has no data, restore the continuous backup at the start. Without this flag, such a server waits while a backup is there.")
	f.text(&o.BackupIdentityFile, backupIdentity, "With --restore-if-empty, --backup-continuous or 'keelson host': the file with the secret key for an encrypted backup, as age-keygen writes it.")
	f.text(&o.BackupStore, backupStore, "With --restore-if-empty: the ID of the store to restore, if the directory or bucket has backups of "+
		"several stores (clusters). A server already restored from a snapshot takes this ID, and adds its changes to that store's backup. "+
		"'keelson backup list' shows the IDs.")
}

func (f *flags) sync(o *Options) {
	f.text(&o.Sync, "sync", "strict: every write is fsynced before it is acknowledged. relaxed (single server only): Kubernetes' events and heartbeats "+
		"(such as Lease renewals) are acknowledged before the fsync, so a crash may lose the most recent ones. Relaxed mode reduces the wear on an "+
		"SD card, and keeps those writes fast while the card stalls.")
	f.duration(&o.SyncInterval, "sync-interval", "With --sync=relaxed: how long a relaxed write may stay in memory, from 1s to 1h. 0: 2 minutes.")
	f.text(&o.SyncRelaxedPrefixes, "sync-relaxed-prefixes", "With --sync=relaxed: more prefixes of keys whose writes are relaxed, separated by commas.")
}

func (o *Options) validateSync() error {
	const only = "--sync=relaxed is only for a single server with a data directory"
	switch o.Sync {
	case "", settings.SyncStrict:
		if o.SyncInterval != 0 || o.SyncRelaxedPrefixes != "" {
			return errors.New("--sync-interval and --sync-relaxed-prefixes need --sync=relaxed")
		}
		return nil
	case settings.SyncRelaxed:
	default:
		return fmt.Errorf("--sync must be strict or relaxed, not %q", o.Sync)
	}
	switch others, _ := o.Others(); {
	case o.Datastore != "":
		return errors.New(only + ", not for one on Postgres or in memory")
	case o.Peers != "" || len(others) > 0 || o.Discovers():
		return errors.New(only + ", but --peers, --initial-cluster or a discovery flag makes this one a member of a cluster")
	case o.ForceNewCluster:
		return errors.New("--force-new-cluster needs --sync=strict for that one start")
	case o.SyncInterval != 0 && (o.SyncInterval < time.Second || o.SyncInterval > time.Hour):
		return fmt.Errorf("--sync-interval must be from 1s to 1h, not %v", o.SyncInterval)
	}
	return nil
}

const initialRootPassword = "initial-root-password-file"

func (f *flags) firstRoot(o *Options) {
	g := f.begin("Keelson's own: authentication")
	g.own, g.security = true, true
	f.text(&o.InitialRootPasswordFile, initialRootPassword, "A file with root's password, of up to 72 bytes. If authentication is off at a start, the "+
		"server enables it before it serves clients, and creates the user root if that is missing. "+
		"The flag never changes a password: if authentication is off and root has a different password, the server serves no clients.")
}

// validateFirstRoot refuses a cluster that could never admit a member. It must run after validatePeers.
func (o *Options) validateFirstRoot() error {
	if o.InitialRootPasswordFile == "" || o.Peers == "" {
		return nil
	}
	peers, err := selfmanage.ParsePeers(o.Peers)
	if err != nil {
		return err
	}
	urls := slices.Clone(o.ListenPeerURLs)
	for _, p := range peers {
		urls = append(urls, mustURLs(p.URL)...)
	}
	t, plain := &o.PeerTLS, slices.ContainsFunc(urls, func(u url.URL) bool { return !secure(u) })
	if plain || t.Empty() || t.TrustedCAFile == "" && !t.ClientCertAuth {
		return errors.New("--initial-root-password-file with --peers needs peer certificates, because with authentication on only a server with a " +
			"verified certificate may join: use https in all peer URLs, and give --peer-cert-file, --peer-key-file and --peer-trusted-ca-file")
	}
	return nil
}

// maxSamplingRate is the sampling rate at which every request is traced.
const maxSamplingRate = 1_000_000

func (f *flags) tracing(o *Options) {
	f.begin("Distributed tracing")
	f.boolean(&o.EnableDistributedTracing, "enable-distributed-tracing", "Send spans of requests to an OpenTelemetry collector.")
	f.text(&o.DistributedTracingAddress, "distributed-tracing-address", "The collector, as host:port. It must accept OTLP over gRPC, without TLS.")
	f.text(&o.DistributedTracingServiceName, "distributed-tracing-service-name", "The service.name of the spans. Use the same value on all servers.")
	f.text(&o.DistributedTracingInstanceID, "distributed-tracing-instance-id", "The service.instance.id of the spans. Use a different value on each server.")
	f.int(&o.DistributedTracingSamplingRate, "distributed-tracing-sampling-rate",
		"How many requests per million start a trace. A request that is already part of a trace follows the client's sampling decision.")
}

// validateTracing begins its message like etcd's, including the spelling.
func (o *Options) validateTracing() error {
	rate := o.DistributedTracingSamplingRate
	if !o.EnableDistributedTracing || rate >= 0 && rate <= maxSamplingRate {
		return nil
	}
	want := "positive"
	if rate > 0 {
		want = fmt.Sprint("less than ", maxSamplingRate)
	}
	return fmt.Errorf("distributed tracing configurition is not valid: (tracing sampling rate must be %s): "+
		"give --distributed-tracing-sampling-rate a number from 0 to %d", want, maxSamplingRate)
}

// Rotation is how a log file is rotated.
type Rotation struct {
	Path string `json:"-"`
	// MaxSize is the size in megabytes at which a new file is begun; 0 means 100.
	MaxSize int `json:"maxsize"`
	// MaxAge limits the age of old files, in days. MaxBackups limits their number. 0 means no limit.
	MaxAge     int `json:"maxage"`
	MaxBackups int `json:"maxbackups"`
	// LocalTime names old files by local time rather than UTC.
	LocalTime bool `json:"localtime"`
	Compress  bool `json:"compress"`
}

// LogRotation parses LogRotationJSON and finds the single file among LogOutputs.
func (o *Options) LogRotation() (Rotation, error) {
	var r Rotation
	named := []string{LogOutputDefault, LogOutputStderr, LogOutputStdout}
	files := slices.DeleteFunc(slices.Clone(o.LogOutputs), func(s string) bool { return slices.Contains(named, s) })
	if len(files) > 1 || len(files) == 0 && len(o.LogOutputs) == 1 {
		return r, ErrLogRotationOutput
	}
	if len(files) == 1 {
		r.Path = files[0]
	}
	switch err := json.Unmarshal([]byte(o.LogRotationJSON), &r); {
	case errors.As(err, new(*json.SyntaxError)):
		return r, fmt.Errorf("improperly formatted log rotation config: %w", err)
	case errors.As(err, new(*json.UnmarshalTypeError)):
		return r, fmt.Errorf("invalid log rotation config: %w", err)
	case err != nil:
		return r, fmt.Errorf("fail to unmarshal log rotation config: %w", err)
	}
	return r, nil
}
