package config

import (
	"cmp"
	"fmt"
	"log/slog"
	"math"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
)

// Options configures one server. The tags are the keys of the configuration file.
// The flags have the same names, except for the nested sections (TLS, socket and discovery options).
//
// Durations in a configuration file are whole nanoseconds, as in etcd, or texts such as "24h".
type Options struct {
	// ConfigFile is the path of the configuration file that the options come from. It is empty if no file is used.
	ConfigFile string `json:"-"`
	// origin is set together with ConfigFile. See Reload.
	origin *origin `json:"-"`
	// Machine replaces the system's network and wall clock. It has no flag: only tests set it.
	Machine machine.Machine `json:"-"`
	// FromRevisionOne makes a store in memory begin at revision 1. It has no flag: it is for a store whose clients end with it.
	FromRevisionOne bool `json:"-"`
	// Name is this member's name, the key of its entry in InitialCluster.
	Name string `json:"name"`
	// DataDir is where the server keeps its files; empty means "<name>.etcd" in the working directory.
	DataDir string `json:"data-dir"`
	// WALDir is a separate directory for the Raft log.
	WALDir string `json:"wal-dir"`
	// Datastore is the URL of the database that holds the log, or DatastoreMemory; empty means SQLite under DataDir.
	// The Datastore options exist only in Keelson.
	Datastore string `json:"datastore"`
	// DatastoreName names this cluster's log, so that several clusters can share one database.
	DatastoreName string `json:"datastore-name"`
	// DatastorePasswordFile names a file with the database's password. This keeps the password out of the URL and the process list.
	DatastorePasswordFile string `json:"datastore-password-file"`
	// SnapshotDir holds snapshot files while the server sends them. The default is under DataDir, or in TMPDIR if Datastore is set.
	SnapshotDir string `json:"snapshot-dir"`
	// Sync says when a write is answered: SyncStrict or SyncRelaxed. The next two options are for the latter.
	Sync                string        `json:"sync"`
	SyncInterval        time.Duration `json:"sync-interval"`
	SyncRelaxedPrefixes string        `json:"sync-relaxed-prefixes"`
	// NoDirectIO makes a single server write its Raft log through the page cache.
	NoDirectIO bool `json:"no-direct-io"`

	// HistoryRetention is how long old values stay available to "keelson history" and "keelson rewind", even after a compaction.
	// The option exists only in Keelson.
	HistoryRetention time.Duration `json:"history-retention"`
	// HistoryCertificateNames makes puts record the name in the client's certificate while authentication is off, as deletes always do.
	// The option exists only in Keelson.
	HistoryCertificateNames bool `json:"history-certificate-names"`
	// PatrolInterval is how often the server reads the whole store in search of damage; 0 means never. The option exists only in Keelson.
	PatrolInterval time.Duration `json:"patrol-interval"`

	// Backup has the flags of the backups. They exist only in Keelson.
	Backup

	// StandbyOf has the client URLs of the source that this store copies and follows, as they were typed. Use StandbyEndpoints to
	// connect. The Standby options exist only in Keelson.
	StandbyOf string `json:"standby-of"`
	// StandbyCAFile holds the CAs that verify the source. StandbyCertFile and StandbyKeyFile are the client's key pair for it.
	StandbyCAFile   string `json:"standby-cacert"`
	StandbyCertFile string `json:"standby-cert"`
	StandbyKeyFile  string `json:"standby-key"`

	// ListenClientURLs serve gRPC and HTTP. If ListenClientHTTPURLs is set, they serve only gRPC.
	ListenClientURLs URLs `json:"listen-client-urls"`
	// ListenClientHTTPURLs serve only HTTP. If they are set, ListenClientURLs serve only gRPC.
	ListenClientHTTPURLs URLs `json:"listen-client-http-urls"`
	// ListenPeerURLs serve the other members.
	ListenPeerURLs URLs `json:"listen-peer-urls"`
	// ListenMetricsURLs are additional URLs that serve /metrics and the health endpoints.
	ListenMetricsURLs URLs `json:"listen-metrics-urls"`
	// AdvertiseClientURLs is what MemberList tells clients about this member.
	AdvertiseClientURLs URLs `json:"advertise-client-urls"`
	// AdvertisePeerURLs identify this member to the others. The member ID derives from them.
	AdvertisePeerURLs URLs `json:"initial-advertise-peer-urls"`

	// InitialCluster is the membership to begin with, as name=url[,name=url...].
	InitialCluster string `json:"initial-cluster"`
	// ClusterState is ClusterStateNew to create a cluster, or ClusterStateExisting to join one.
	ClusterState string `json:"initial-cluster-state"`
	// InitialClusterToken distinguishes clusters that have the same members. The member IDs and the cluster ID derive from this token.
	InitialClusterToken string `json:"initial-cluster-token"`
	// Peers lists all servers of a cluster whose members manage themselves, as name=url[,name=url...]. EnsureDefaults then derives
	// ListenPeerURLs, AdvertisePeerURLs and AdvertiseClientURLs if they are nil. The option exists only in Keelson.
	Peers string `json:"peers"`
	// PKIDir has the certificates and the list of machines, which the server keeps itself.
	PKIDir string `json:"pki-dir"`
	// InitialSize is the number of members that a new cluster of Peers has; 0 means all of them.
	InitialSize uint `json:"initial-size"`
	// Witness is a directory or s3://BUCKET/PREFIX that lets one of two members go on alone. It needs Peers. A bucket is reached with
	// the settings in BackupS3.
	Witness string `json:"witness"`
	// The next four options are read only by "keelson host". The help of their flags explains them.
	AdminSocket          string        `json:"admin-socket"`
	AdminCAFile          string        `json:"admin-ca-file"`
	IdleTime             time.Duration `json:"idle-time"`
	DatastoreConnections uint          `json:"datastore-connections"`
	// StrictReconfigCheck refuses membership changes that would leave the cluster without a quorum.
	StrictReconfigCheck bool `json:"strict-reconfig-check"`
	// MaxLearners is the maximum number of learners in a cluster.
	MaxLearners int `json:"max-learners"`
	// ForceNewCluster removes all other members from the stored cluster. It is unsafe.
	ForceNewCluster bool `json:"force-new-cluster"`
	// ForceNewClusterBump is added to the revision by ForceNewCluster. The store is then compacted at the new revision.
	ForceNewClusterBump uint64 `json:"force-new-cluster-bump-revision"`
	// DNSCluster is the domain whose SRV records list the initial cluster.
	// DNSClusterServiceName is appended to the service name in those records.
	DNSCluster            string `json:"discovery-srv"`
	DNSClusterServiceName string `json:"discovery-srv-name"`
	// Discovery configures the discovery service: a separate etcd cluster through which the initial members find each other.
	Discovery Discovery `json:"discovery-config"`

	// HeartbeatInterval and ElectionTimeout configure Raft, in milliseconds.
	// ElectionTimeout matters even on a single server, because the method RequestTimeout uses it.
	HeartbeatInterval uint `json:"heartbeat-interval"`
	ElectionTimeout   uint `json:"election-timeout"`
	// PreVote makes a candidate check that it can win before it starts an election.
	PreVote bool `json:"pre-vote"`
	// SnapshotCount is how many entries Raft applies between two snapshots.
	SnapshotCount uint64 `json:"snapshot-count"`
	// SnapshotCatchUpEntries is how many old entries Raft keeps when it takes a snapshot, so that slow followers can catch up.
	SnapshotCatchUpEntries uint64 `json:"snapshot-catchup-entries"`
	// RaftReadTimeout and RaftWriteTimeout are accepted, but have no effect.
	RaftReadTimeout  time.Duration `json:"raft-read-timeout"`
	RaftWriteTimeout time.Duration `json:"raft-write-timeout"`

	// ClientTLS is for the client and metrics URLs, PeerTLS for the peer URLs.
	ClientTLS TLS `json:"client-transport-security"`
	PeerTLS   TLS `json:"peer-transport-security"`
	// SelfSignedCertValidity is the lifetime of AutoTLS certificates, in years.
	SelfSignedCertValidity uint `json:"self-signed-cert-validity"`
	// CipherSuites lists the suites for TLS 1.2, by their Go names. Empty means Go's defaults.
	CipherSuites []string `json:"cipher-suites"`
	// TLSMinVersion and TLSMaxVersion are "TLS1.2", "TLS1.3" or empty for Go's default.
	TLSMinVersion string `json:"tls-min-version"`
	TLSMaxVersion string `json:"tls-max-version"`
	// CORS lists the origins that browsers may call from. "*" or an empty list allows all.
	CORS List `json:"cors"`
	// HostWhitelist lists the allowed Host headers of plaintext HTTP requests. "*" or an empty list allows all.
	HostWhitelist List `json:"host-whitelist"`

	// QuotaBackendBytes is the store size that raises the NOSPACE alarm. A negative value means no limit.
	QuotaBackendBytes int64 `json:"quota-backend-bytes"`
	// AnswerBudgetBytes bounds the memory of large answers that are not yet sent. With 0 it follows the memory limit. A negative value
	// means no bound. The option exists only in Keelson.
	AnswerBudgetBytes int64 `json:"answer-budget-bytes"`
	// BootstrapDefragThreshold makes the server defragment at startup if at least this many megabytes of the database are unused.
	// With 0, space is released only while the server runs.
	BootstrapDefragThreshold uint `json:"bootstrap-defrag-threshold-megabytes"`
	// MaxTxnOps limits the number of operations in a transaction. MaxRequestBytes limits the size of a request.
	MaxTxnOps       uint `json:"max-txn-ops"`
	MaxRequestBytes uint `json:"max-request-bytes"`
	// MaxConcurrentStreams is the maximum number of concurrent streams on one connection.
	MaxConcurrentStreams uint32 `json:"max-concurrent-streams"`
	// GRPCKeepAliveMinTime is the shortest allowed interval between a client's pings. Faster clients are disconnected.
	GRPCKeepAliveMinTime time.Duration `json:"grpc-keepalive-min-time"`
	// GRPCKeepAliveInterval and GRPCKeepAliveTimeout control the server's pings to clients. 0 disables the pings.
	GRPCKeepAliveInterval time.Duration `json:"grpc-keepalive-interval"`
	GRPCKeepAliveTimeout  time.Duration `json:"grpc-keepalive-timeout"`
	// EnableGRPCGateway serves the JSON form of the API under /v3/.
	EnableGRPCGateway bool `json:"enable-grpc-gateway"`
	// SocketOptions are set on TCP listeners.
	SocketOptions SocketOptions `json:"socket-options"`

	// AutoCompactionMode sets the unit of AutoCompactionRetention. CompactionPeriodic takes a duration or a number of hours.
	// CompactionRevision takes a number of revisions. A retention of "0" disables automatic compaction.
	AutoCompactionMode      string `json:"auto-compaction-mode"`
	AutoCompactionRetention string `json:"auto-compaction-retention"`
	// CompactionBatchLimit and CompactionSleepInterval are accepted, but have no effect.
	CompactionBatchLimit    int           `json:"compaction-batch-limit"`
	CompactionSleepInterval time.Duration `json:"compaction-sleep-interval"`
	// The leader compares the members' databases every CorruptCheckTime. With the feature gate CompactHashCheck, the leader also looks
	// for a new compaction every CompactHashCheckTime, and compares the databases if there was one.
	CompactHashCheckTime time.Duration `json:"compact-hash-check-time"`
	CorruptCheckTime     time.Duration `json:"corrupt-check-time"`
	// WatchProgressNotifyInterval is the interval of progress notifications, for idle watches that request them.
	WatchProgressNotifyInterval time.Duration `json:"watch-progress-notify-interval"`
	// The server logs a warning if a commit takes longer than WarningApplyDuration, or a request longer than WarningUnaryRequestDuration.
	WarningApplyDuration        time.Duration `json:"warning-apply-duration"`
	WarningUnaryRequestDuration time.Duration `json:"warning-unary-request-duration"`
	// UnsafeNoFsync has no effect: writes are always durable before the response. The server logs that at startup.
	UnsafeNoFsync bool `json:"unsafe-no-fsync"`

	// AuthToken is "simple" or "jwt,...". AuthTokenTTL is the lifetime of a simple token in seconds.
	// BcryptCost is the cost of hashing a password.
	AuthToken    string `json:"auth-token"`
	AuthTokenTTL uint   `json:"auth-token-ttl"`
	BcryptCost   uint   `json:"bcrypt-cost"`
	// InitialRootPasswordFile makes each start turn authentication on. A new user root gets the password in this file.
	// The option exists only in Keelson.
	InitialRootPasswordFile string `json:"initial-root-password-file"`

	// EnablePprof serves Go's profiles under /debug/pprof/.
	EnablePprof bool `json:"enable-pprof"`
	// Metrics is MetricsBasic or MetricsExtensive; the latter adds histograms of the RPCs.
	Metrics string `json:"metrics"`
	// MetricsNamePrefixes makes /metrics name prefixes of keys for every reader. The option exists only in Keelson.
	MetricsNamePrefixes bool `json:"metrics-name-prefixes"`

	// EnableDistributedTracing sends spans to the OpenTelemetry collector at DistributedTracingAddress. The program must import package
	// embed/tracing.
	EnableDistributedTracing  bool   `json:"enable-distributed-tracing"`
	DistributedTracingAddress string `json:"distributed-tracing-address"`
	// DistributedTracingServiceName and DistributedTracingInstanceID name this server in its spans.
	DistributedTracingServiceName string `json:"distributed-tracing-service-name"`
	DistributedTracingInstanceID  string `json:"distributed-tracing-instance-id"`
	// DistributedTracingSamplingRate is how many of a million requests start a trace.
	DistributedTracingSamplingRate int `json:"distributed-tracing-sampling-rate"`
	// Logger must be "zap", the name of etcd's logger. It has no effect.
	Logger string `json:"logger"`
	// LogLevel is the lowest level that is logged, such as "info". The method Level parses this field.
	LogLevel string `json:"log-level"`
	// LogFormat is LogJSON or LogConsole.
	LogFormat string `json:"log-format"`
	// LogOutputs lists where log messages go. Each item is "stderr" (or "default"), "stdout", "systemd/journal" or the path of a file.
	LogOutputs []string `json:"log-outputs"`
	// EnableLogRotation rotates the log file, with the settings in LogRotationJSON. LogOutputs must name only one file.
	EnableLogRotation bool   `json:"enable-log-rotation"`
	LogRotationJSON   string `json:"log-rotation-config-json"`

	// FeatureGates holds etcd's feature gates that were set, either by name or through the special gates AllAlpha and AllBeta.
	FeatureGates Gates `json:"feature-gates"`
}

// TLS configures TLS for clients or for peers. The zero value means plaintext.
type TLS struct {
	// CertFile and KeyFile are the server's certificate and key.
	CertFile string `json:"cert-file"`
	KeyFile  string `json:"key-file"`
	// ClientCertFile and ClientKeyFile are used for outgoing connections. They default to CertFile and KeyFile.
	ClientCertFile string `json:"client-cert-file"`
	ClientKeyFile  string `json:"client-key-file"`
	// ClientCertAuth requires a client certificate signed by a CA in TrustedCAFile. Setting only TrustedCAFile has the same effect.
	ClientCertAuth bool   `json:"client-cert-auth"`
	TrustedCAFile  string `json:"trusted-ca-file"`
	// CRLFile lists certificates that are no longer valid.
	CRLFile string `json:"crl-file"`
	// AutoTLS creates a self-signed certificate if no certificate is configured.
	AutoTLS bool `json:"auto-tls"`
	// AllowedCNs and AllowedHostnames restrict the accepted client certificates. At most one of the two fields may be set.
	AllowedCNs       []string `json:"allowed-cn"`
	AllowedHostnames []string `json:"allowed-hostname"`
	// SkipClientSANVerify skips the check that a peer connects from a host named in its certificate.
	SkipClientSANVerify bool `json:"skip-client-san-verification"`
}

// Empty reports whether no server certificate is configured.
func (t TLS) Empty() bool { return t.CertFile == "" && t.KeyFile == "" }

// SocketOptions are options of TCP listeners.
type SocketOptions struct {
	// ReusePort lets several processes listen on one port.
	ReusePort bool `json:"reuse-port"`
	// ReuseAddress lets a listener take an address that is in TIME_WAIT.
	ReuseAddress bool `json:"reuse-address"`
}

// Allowed values of the enumerated options.
const (
	ClusterStateNew      = "new"
	ClusterStateExisting = "existing"

	CompactionPeriodic = "periodic"
	CompactionRevision = "revision"

	MetricsBasic     = "basic"
	MetricsExtensive = "extensive"

	LogJSON    = "json"
	LogConsole = "console"

	LogOutputDefault = "default"
	LogOutputStderr  = "stderr"
	LogOutputStdout  = "stdout"
	LogOutputJournal = "systemd/journal"
)

const (
	defaultName           = "default"
	defaultClientURL      = "http://localhost:2379"
	defaultPeerURL        = "http://localhost:2380"
	defaultInitialCluster = defaultName + "=" + defaultPeerURL
	defaultQuota          = 2 << 30
	defaultLogRotation    = `{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}`
)

// Default returns etcd's default options.
func Default() Options {
	return Options{
		Name:                          defaultName,
		DatastoreName:                 "keelson",
		ListenClientURLs:              mustURLs(defaultClientURL),
		ListenPeerURLs:                mustURLs(defaultPeerURL),
		AdvertiseClientURLs:           mustURLs(defaultClientURL),
		AdvertisePeerURLs:             mustURLs(defaultPeerURL),
		InitialCluster:                defaultInitialCluster,
		ClusterState:                  ClusterStateNew,
		InitialClusterToken:           "etcd-cluster",
		StrictReconfigCheck:           true,
		MaxLearners:                   1,
		Discovery:                     defaultDiscovery(),
		HeartbeatInterval:             100,
		ElectionTimeout:               1000,
		PreVote:                       true,
		SnapshotCount:                 10000,
		SnapshotCatchUpEntries:        5000,
		RaftReadTimeout:               raftTimeoutFloor,
		RaftWriteTimeout:              raftTimeoutFloor,
		SelfSignedCertValidity:        1,
		TLSMinVersion:                 tls12,
		CORS:                          List{"*"},
		HostWhitelist:                 List{"*"},
		Sync:                          SyncStrict,
		PatrolInterval:                7 * 24 * time.Hour,
		MaxTxnOps:                     128,
		MaxRequestBytes:               1.5 * 1024 * 1024,
		MaxConcurrentStreams:          math.MaxUint32,
		GRPCKeepAliveMinTime:          5 * time.Second,
		GRPCKeepAliveInterval:         2 * time.Hour,
		GRPCKeepAliveTimeout:          20 * time.Second,
		EnableGRPCGateway:             true,
		AutoCompactionMode:            CompactionPeriodic,
		AutoCompactionRetention:       "0",
		CompactHashCheckTime:          time.Minute,
		WarningApplyDuration:          100 * time.Millisecond,
		WarningUnaryRequestDuration:   300 * time.Millisecond,
		AuthToken:                     "simple",
		AuthTokenTTL:                  300,
		BcryptCost:                    10,
		Metrics:                       MetricsBasic,
		DistributedTracingAddress:     "localhost:4317",
		DistributedTracingServiceName: "etcd",
		Logger:                        "zap",
		LogLevel:                      "info",
		LogFormat:                     LogJSON,
		LogOutputs:                    []string{LogOutputDefault},
		LogRotationJSON:               defaultLogRotation,
		FeatureGates:                  Gates{},
	}
}

// DatastoreMemory is the Datastore that keeps all data in memory.
const DatastoreMemory = "memory:"

// InMemory reports whether the data are kept only in memory.
func (o *Options) InMemory() bool {
	return strings.EqualFold(strings.TrimSuffix(o.Datastore, "//"), DatastoreMemory)
}

// RequestTimeout returns how long a request may take: 5 s plus two election timeouts, as in etcd.
func (o *Options) RequestTimeout() time.Duration {
	return 5*time.Second + 2*time.Duration(o.ElectionTimeout)*time.Millisecond
}

// EnsureDefaults replaces zero values by etcd's defaults. It derives the data directory and the initial cluster from the name.
// If the server listens on all addresses, EnsureDefaults also chooses the host to advertise.
func (o *Options) EnsureDefaults() {
	o.pkiDefaults()
	if o.Peers != "" {
		o.peersDefaults()
	} else {
		o.AdvertisePeerURLs = toAdvertise(o.ListenPeerURLs, o.AdvertisePeerURLs, defaultPeerURL)
		o.AdvertiseClientURLs = toAdvertise(o.ListenClientURLs, o.AdvertiseClientURLs, defaultClientURL)
	}
	o.discoveryDefaults()
	if o.Name != defaultName && o.InitialCluster == defaultInitialCluster {
		o.InitialCluster = clusterOf(o.Name, o.AdvertisePeerURLs)
	}
	if o.SelfSignedCertValidity == 0 && !o.ClientTLS.AutoTLS && !o.PeerTLS.AutoTLS {
		o.SelfSignedCertValidity = 1
	}
	o.DataDir = cmp.Or(o.DataDir, o.Name+".etcd")
	o.QuotaBackendBytes = cmp.Or(o.QuotaBackendBytes, defaultQuota)
	o.AutoCompactionRetention = cmp.Or(o.AutoCompactionRetention, "0")
	o.ClusterState = cmp.Or(o.ClusterState, ClusterStateNew)
	o.LogFormat = cmp.Or(o.LogFormat, LogJSON)
	o.CompactionBatchLimit = cmp.Or(o.CompactionBatchLimit, 1000)
	o.CompactionSleepInterval = cmp.Or(o.CompactionSleepInterval, 10*time.Millisecond)
	o.WatchProgressNotifyInterval = cmp.Or(o.WatchProgressNotifyInterval, 10*time.Minute)
	o.WarningUnaryRequestDuration = cmp.Or(o.WarningUnaryRequestDuration, 300*time.Millisecond)
	o.RaftReadTimeout = max(o.RaftReadTimeout, raftTimeoutFloor)
	o.RaftWriteTimeout = max(o.RaftWriteTimeout, raftTimeoutFloor)
	if len(o.LogOutputs) == 0 {
		o.LogOutputs = []string{LogOutputDefault}
	}
}

// raftTimeoutFloor is the lower limit for RaftReadTimeout and RaftWriteTimeout. Shorter values are raised, as in etcd.
const raftTimeoutFloor = 5 * time.Second

// Level parses LogLevel as etcd does, ignoring case. The levels dpanic, panic and fatal mean error.
func (o *Options) Level() (slog.Level, error) {
	switch strings.ToLower(o.LogLevel) {
	case "debug":
		return slog.LevelDebug, nil
	case "info", "":
		return slog.LevelInfo, nil
	case "warn", "warning":
		return slog.LevelWarn, nil
	case "error", "dpanic", "panic", "fatal":
		return slog.LevelError, nil
	}
	return 0, fmt.Errorf("unrecognized level: %q", o.LogLevel)
}

// Pprof reports whether Go's profiles are served. As in etcd, log level debug enables them too.
func (o *Options) Pprof() bool { return o.EnablePprof || o.LogLevel == "debug" }
