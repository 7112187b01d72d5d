// Package config parses and validates etcd's command line.
//
// [Load] is the entry point, and runs the next three steps.
// Parse fills an Options from the arguments, the environment or a configuration file, with etcd's precedence. With a
// configuration file, arguments and environment are ignored. Setting both a flag and its environment variable is an error.
// EnsureDefaults derives the unset options. Validate rejects invalid options, with etcd's message if there is one.
// VerifyBootstrap is a separate step, because etcd checks the initial cluster only while a member has no data.
//
// A configuration file may name an option as its flag does (file.go). A setting that protects data is never ignored (guards.go).
//
// An unknown flag is an error. Every flag of etcd 3.7 is defined. There are four kinds of flags:
//
//   - Flags with an effect are fields of Options.
//   - Flags that matter only with several members (Raft, peers) are fields too. A single server accepts them silently.
//   - Flags without an effect (compat.go) cause one warning that says why. Some very old flags are accepted silently, as in etcd.
//   - Names from older releases of etcd (compat.go) are mapped to their successors, with a warning that names the successor.
//
// The package must not know what a server does with the options. It reads the configuration file, and only EncodeShared reads others.
// VerifyBootstrap may query DNS, and EnsureDefaults may look up this host's address. The package never logs or exits:
// it returns Warnings instead. It has no goroutines and no locks.
package config

import (
	"cmp"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/settings"
)

// Options configures one server. The tags are the keys of the configuration file.
// The flags have the same names, except for the nested sections (TLS, socket and discovery options).
//
// Durations in a configuration file are whole nanoseconds, as in etcd, or texts such as "24h".
type Options struct {
	// These groups are passed whole to the parts that read them. A flag of such a part gets its field there.
	settings.Store
	Founding

	// ConfigFile is the path of the configuration file that the options come from. It is empty if no file is used.
	ConfigFile string `json:"-"`
	// origin is set together with ConfigFile. See Reload.
	origin *origin `json:"-"`
	// Machine replaces the system's network and wall clock. It has no flag: only tests set it.
	Machine machine.Machine `json:"-"`
	// HostDir is the data directory of the host, if these are the options of one of its stores. It has no flag.
	HostDir string `json:"-"`
	// FromRevisionOne makes a store in memory begin at revision 1. It has no flag: it is for a store whose clients end with it.
	FromRevisionOne bool `json:"-"`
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

	// AnswerBudgetBytes bounds the memory of large answers that are not yet sent. With 0 it follows the memory limit. A negative value
	// means no bound. The option exists only in Keelson.
	AnswerBudgetBytes int64 `json:"answer-budget-bytes"`
	// BootstrapDefragThreshold makes the server defragment at startup if at least this many megabytes of the database are unused.
	// With 0, space is released only while the server runs.
	BootstrapDefragThreshold uint `json:"bootstrap-defrag-threshold-megabytes"`
	// EnableGRPCGateway serves the JSON form of the API under /v3/.
	EnableGRPCGateway bool `json:"enable-grpc-gateway"`
	// SocketOptions are set on TCP listeners.
	SocketOptions SocketOptions `json:"socket-options"`

	// CompactionBatchLimit and CompactionSleepInterval are accepted, but have no effect.
	CompactionBatchLimit    int           `json:"compaction-batch-limit"`
	CompactionSleepInterval time.Duration `json:"compaction-sleep-interval"`
	// UnsafeNoFsync has no effect: writes are always durable before the response. The server logs that at startup.
	UnsafeNoFsync bool `json:"unsafe-no-fsync"`

	// AuthToken is "simple" or "jwt,...". AuthTokenTTL is the lifetime of a simple token in seconds.
	AuthToken    string `json:"auth-token"`
	AuthTokenTTL uint   `json:"auth-token-ttl"`
	// InitialRootPasswordFile makes each start turn authentication on. A new user root gets the password in this file.
	// The option exists only in Keelson.
	InitialRootPasswordFile string `json:"initial-root-password-file"`

	// EnablePprof serves Go's profiles under /debug/pprof/.
	EnablePprof bool `json:"enable-pprof"`
	// Metrics is MetricsBasic or MetricsExtensive; the latter adds histograms of the RPCs.
	Metrics string `json:"metrics"`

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

// SelfSigns reports whether the server makes its own certificate. A configured one takes precedence, as in etcd.
func (t TLS) SelfSigns() bool { return t.AutoTLS && t.Empty() }

// Verifies reports whether the other side must show a certificate.
func (t TLS) Verifies() bool { return t.ClientCertAuth || t.TrustedCAFile != "" }

// AbsoluteIfSet returns the absolute form of a path in the options, or "" if the option is not set.
func AbsoluteIfSet(path string) string {
	if abs, err := filepath.Abs(path); err == nil && path != "" {
		return abs
	}
	return path
}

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
		Store:                         settings.Default(),
		Name:                          defaultName,
		DatastoreName:                 "keelson",
		ListenClientURLs:              mustURLs(defaultClientURL),
		ListenPeerURLs:                mustURLs(defaultPeerURL),
		AdvertiseClientURLs:           mustURLs(defaultClientURL),
		AdvertisePeerURLs:             mustURLs(defaultPeerURL),
		InitialCluster:                defaultInitialCluster,
		ClusterState:                  ClusterStateNew,
		InitialClusterToken:           "etcd-cluster",
		Discovery:                     defaultDiscovery(),
		RaftReadTimeout:               raftTimeoutFloor,
		RaftWriteTimeout:              raftTimeoutFloor,
		SelfSignedCertValidity:        1,
		TLSMinVersion:                 tls12,
		CORS:                          List{"*"},
		HostWhitelist:                 List{"*"},
		EnableGRPCGateway:             true,
		AuthToken:                     "simple",
		AuthTokenTTL:                  300,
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

// HasFiles reports whether the store is in this server's data directory.
func (o *Options) HasFiles() bool { return o.Datastore == "" }

// MountNote returns the path of datadir.BackupMount or datadir.WitnessMount, or "" if the server has no directory of its own.
// The directory of --pki-dir comes first, because it outlasts the data.
func (o *Options) MountNote(note datadir.File) string {
	switch path := note.In(o.DataDir); {
	case o.HostDir != "", o.PKIDir != "":
		return filepath.Join(cmp.Or(o.HostDir, o.PKIDir), filepath.Base(path))
	case o.HasFiles():
		return path
	}
	return ""
}

// UsesDatabase reports whether the store is in Postgres.
func (o *Options) UsesDatabase() bool { return !o.HasFiles() && !o.InMemory() }

// InMemory reports whether the data are kept only in memory.
func (o *Options) InMemory() bool {
	return strings.EqualFold(strings.TrimSuffix(o.Datastore, "//"), DatastoreMemory)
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
	o.WatchProgressNotifyInterval = cmp.Or(o.WatchProgressNotifyInterval, settings.DefaultProgressInterval)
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
