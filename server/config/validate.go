package config

import (
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
)

// Callers can match these validation errors with errors.Is, as in etcd. The others can be told apart only by their text.
var (
	ErrUnsetAdvertiseClientURLs = errors.New("--advertise-client-urls is required when --listen-client-urls is set explicitly")
	ErrConflictBootstrapFlags   = errors.New(`multiple discovery or bootstrap flags are set. Choose one of "initial-cluster", "discovery-endpoints" or "discovery-srv"`)
	ErrLogRotationOutput        = errors.New("--log-outputs requires a single file path when --log-rotate-config-json is defined")
	// ErrDiscovery is returned for the flags of etcd's v2 discovery protocol. etcd 3.7 does not support that protocol either.
	ErrDiscovery = errors.New("--discovery and --discovery-proxy are not supported: use --discovery-endpoints and --discovery-token, or name the members in --initial-cluster")
)

const (
	fallbackExit  = "exit"
	fallbackProxy = "proxy"

	tls12 = "TLS1.2"

	maxElectionTimeout = 50000
)

// Validate rejects invalid or conflicting options, with etcd's messages and in etcd's order.
func (o *Options) Validate() error {
	for _, check := range []func() error{
		o.validateLogging, o.ValidateDatastore, o.validatePKI, o.validateSync, o.validatePeers, o.validateWitness, o.validateURLs, o.validateBootstrap, o.validateRaft,
		o.validateAdvertise, o.validateCompaction, o.validateTracing, o.validateFeatures, o.validateTLS, o.validateListeners, o.validateBackups,
		o.ValidateStandby, o.validateFirstRoot,
	} {
		if err := check(); err != nil {
			return err
		}
	}
	return nil
}

func (o *Options) validateHistory() error {
	if o.PatrolInterval != 0 && o.PatrolInterval < time.Second {
		return fmt.Errorf("--patrol-interval must be 0 or at least 1s, such as 168h: %v", o.PatrolInterval)
	}
	if o.HistoryRetention < 0 {
		return fmt.Errorf("--history-retention must not be negative: %v", o.HistoryRetention)
	}
	return nil
}

// ValidateDatastore rejects unsupported databases. It is part of Validate. Errors omit the URL, which may contain a password.
func (o *Options) ValidateDatastore() error {
	if o.InMemory() {
		return nil
	}
	if o.Datastore == "" {
		if o.DatastorePasswordFile != "" {
			return errors.New("--datastore-password-file is given without --datastore")
		}
		return nil
	}
	scheme, _, ok := strings.Cut(o.Datastore, "://")
	switch {
	case ok && scheme != "postgres" && scheme != "postgresql":
		return errors.New("--datastore: only postgres:// is supported, and memory: for a store in memory")
	case !ok && !strings.Contains(o.Datastore, "="):
		return errors.New("--datastore must be a URL such as postgres://user@host/database, or libpq's key=value pairs, or memory: for a store in memory")
	}
	return nil
}

// showsPassword reports whether the --datastore argument contains a password. Every user of the machine can read arguments.
func showsPassword(args []string) bool {
	for i, a := range args {
		name, value, ok := strings.Cut(strings.TrimLeft(a, "-"), "=")
		if name != "datastore" {
			continue
		}
		if !ok && i+1 < len(args) {
			value = args[i+1]
		}
		if u, err := url.Parse(value); err == nil && u.User != nil {
			if _, set := u.User.Password(); set {
				return true
			}
		}
		if strings.Contains(value, "password=") {
			return true
		}
	}
	return false
}

func (o *Options) validateLogging() error {
	switch o.Logger {
	case "zap":
	case "capnslog":
		return errors.New("--logger=capnslog is removed in v3.5")
	default:
		return fmt.Errorf("unknown logger option %q", o.Logger)
	}
	if len(o.LogOutputs) > 1 && slices.Contains(o.LogOutputs, LogOutputDefault) {
		return fmt.Errorf("multi logoutput for %q is not supported yet", LogOutputDefault)
	}
	if o.EnableLogRotation {
		if _, err := o.LogRotation(); err != nil {
			return err
		}
	}
	if len(o.LogOutputs) > 1 && slices.Contains(o.LogOutputs, LogOutputJournal) {
		return fmt.Errorf("running with systemd/journal but other '--log-outputs' values (%q) are configured with 'default'; override 'default' value with something else", o.LogOutputs)
	}
	if o.LogFormat != LogJSON && o.LogFormat != LogConsole {
		return fmt.Errorf("unknown log format: %s, supported values json, console", o.LogFormat)
	}
	_, err := o.Level()
	return err
}

func (o *Options) validateURLs() error {
	for _, urls := range []URLs{o.ListenPeerURLs, o.ListenClientURLs, o.ListenClientHTTPURLs, o.ListenMetricsURLs} {
		if err := checkBindURLs(urls); err != nil {
			return err
		}
	}
	if err := checkHostURLs(o.AdvertisePeerURLs); err != nil {
		return fmt.Errorf(`--initial-advertise-peer-urls %q must be "host:port" (%w)`, o.AdvertisePeerURLs.String(), err)
	}
	if err := checkHostURLs(o.AdvertiseClientURLs); err != nil {
		return fmt.Errorf(`--advertise-client-urls %q must be in the format "host:port", "unix:/path/to/socket" or "unixs:/path/to/socket" (%w)`, o.AdvertiseClientURLs.String(), err)
	}
	return nil
}

// checkBindURLs refuses host names other than localhost. A name may resolve to another machine, or to several addresses.
func checkBindURLs(urls URLs) error {
	return eachHost(urls, func(u url.URL, host string) error {
		if host != "localhost" && net.ParseIP(host) == nil {
			return fmt.Errorf("expected IP in URL for binding (%s)", u.String())
		}
		return nil
	})
}

func checkHostURLs(urls URLs) error {
	return eachHost(urls, func(u url.URL, host string) error {
		if host == "" {
			return fmt.Errorf("unexpected empty host (%s)", u.String())
		}
		return nil
	})
}

func eachHost(urls URLs, check func(url.URL, string) error) error {
	for _, u := range urls {
		if u.Scheme == "unix" || u.Scheme == "unixs" {
			continue
		}
		host, _, err := net.SplitHostPort(u.Host)
		if err != nil {
			return err
		}
		if err := check(u, host); err != nil {
			return err
		}
	}
	return nil
}

func (o *Options) validateBootstrap() error {
	if o.Discovery.Fallback == fallbackProxy {
		return fmt.Errorf("v2 proxy is deprecated, and --discovery-fallback can't be configured as %q", fallbackProxy)
	}
	if o.ClusterState != ClusterStateNew && o.ClusterState != ClusterStateExisting {
		return fmt.Errorf("unexpected clusterState %q", o.ClusterState)
	}
	if o.InitialCluster != "" && o.Discovers() || o.DNSCluster != "" && len(o.Discovery.Endpoints) > 0 {
		return ErrConflictBootstrapFlags
	}
	return o.validateDiscovery()
}

func (o *Options) validateRaft() error {
	switch {
	case o.HeartbeatInterval == 0:
		return fmt.Errorf("--heartbeat-interval must be >0 (set to %dms)", o.HeartbeatInterval)
	case o.ElectionTimeout == 0:
		return fmt.Errorf("--election-timeout must be >0 (set to %dms)", o.ElectionTimeout)
	case o.HeartbeatInterval > o.ElectionTimeout/5:
		return fmt.Errorf("--election-timeout[%vms] should be at least as 5 times as --heartbeat-interval[%vms]", o.ElectionTimeout, o.HeartbeatInterval)
	case o.ElectionTimeout > maxElectionTimeout:
		return fmt.Errorf("--election-timeout[%vms] is too long, and should be set less than %vms", o.ElectionTimeout, maxElectionTimeout)
	case o.ForceNewClusterBump > math.MaxInt64/2:
		return fmt.Errorf("--force-new-cluster-bump-revision %d is too large: 1000000000 is usual", o.ForceNewClusterBump)
	case o.AnswerBudgetBytes > 0 && o.AnswerBudgetBytes < 1<<20:
		return fmt.Errorf("--answer-budget-bytes %d is less than 1 MiB: give a size with its unit, such as 512MiB", o.AnswerBudgetBytes)
	case o.CompactHashCheckTime <= 0:
		return fmt.Errorf("--compact-hash-check-time must be >0 (set to %v)", o.CompactHashCheckTime)
	}
	return nil
}

func (o *Options) validateAdvertise() error {
	if o.ListenClientURLs != nil && o.AdvertiseClientURLs == nil {
		return ErrUnsetAdvertiseClientURLs
	}
	return nil
}

func (o *Options) validateCompaction() error {
	if err := o.validateHistory(); err != nil {
		return err
	}
	_, err := o.AutoCompaction()
	return err
}

func (o *Options) validateFeatures() error {
	if o.FeatureGates.Enabled("LeaseCheckpointPersist") && !o.FeatureGates.Enabled("LeaseCheckpoint") {
		return errors.New("enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint")
	}
	return nil
}

// TLSVersion returns the crypto/tls constant for "TLS1.2" or "TLS1.3". For "" it returns 0, which selects Go's default.
func TLSVersion(name string) (uint16, error) { return tlsutil.GetTLSVersion(name) }

// CipherSuiteIDs returns the IDs of CipherSuites, in the same order.
func (o *Options) CipherSuiteIDs() ([]uint16, error) {
	if len(o.CipherSuites) == 0 {
		return nil, nil // only nil selects Go's defaults: an empty list would allow no suite
	}
	return tlsutil.GetCipherSuites(o.CipherSuites)
}

func (o *Options) validateTLS() error {
	lowest, err := TLSVersion(o.TLSMinVersion)
	if err != nil {
		return err
	}
	highest, err := TLSVersion(o.TLSMaxVersion)
	if err != nil {
		return err
	}
	if highest != 0 && lowest > highest {
		return fmt.Errorf("min version (%s) is greater than max version (%s)", o.TLSMinVersion, o.TLSMaxVersion)
	}
	if lowest == tls.VersionTLS13 && len(o.CipherSuites) > 0 {
		return errors.New("cipher suites cannot be configured when only TLS1.3 is enabled")
	}
	if _, err := o.CipherSuiteIDs(); err != nil {
		return err
	}
	for _, t := range []TLS{o.ClientTLS, o.PeerTLS} {
		if t.AutoTLS && t.Empty() && o.SelfSignedCertValidity == 0 {
			return errors.New("selfSignedCertValidity is invalid,it should be greater than 0")
		}
		if len(t.AllowedCNs) > 0 && len(t.AllowedHostnames) > 0 {
			return fmt.Errorf("AllowedCNs and AllowedHostnames are mutually exclusive (cns=%q, hostnames=%q)", t.AllowedCNs, t.AllowedHostnames)
		}
	}
	return nil
}

// validateListeners rejects TLS URLs without a certificate, and a URL that is listed for both gRPC and HTTP.
func (o *Options) validateListeners() error {
	withTLS := !o.ClientTLS.Empty() || o.ClientTLS.AutoTLS
	for _, u := range slices.Concat(o.ListenClientURLs, o.ListenClientHTTPURLs) {
		if secure(u) && !withTLS {
			return fmt.Errorf("TLS key/cert (--cert-file, --key-file) must be provided for client url %s with HTTPS scheme", u.String())
		}
	}
	for _, u := range o.ListenClientHTTPURLs {
		same := func(other url.URL) bool { return other.Host+other.Path == u.Host+u.Path }
		if slices.ContainsFunc(o.ListenClientURLs, same) {
			return fmt.Errorf("cannot bind both --listen-client-urls and --listen-client-http-urls on the same url %s", u.String())
		}
	}
	if slices.ContainsFunc(o.ListenMetricsURLs, secure) && !withTLS {
		return errors.New("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url")
	}
	if slices.ContainsFunc(o.ListenPeerURLs, secure) && o.PeerTLS.Empty() && !o.PeerTLS.AutoTLS {
		return fmt.Errorf("cannot listen on TLS for %s: KeyFile and CertFile are not presented", o.ListenPeerURLs)
	}
	return nil
}

func secure(u url.URL) bool { return u.Scheme == "https" || u.Scheme == "unixs" }

// advice returns warnings about valid but questionable options.
func (o *Options) advice() []Warning {
	var ws []Warning
	if o.Name == defaultName {
		ws = append(ws, Warning{"name", "it isn't recommended to use default name, please set a value for --name. " +
			"Several members with the same name cannot be told apart"})
	}
	if lowest, highest := uint(4), uint(31); o.BcryptCost < lowest || o.BcryptCost > highest {
		ws = append(ws, Warning{"bcrypt-cost", fmt.Sprintf("the bcrypt cost %d is not possible; passwords are hashed with the default, %d", o.BcryptCost, Default().BcryptCost)})
	}
	if d := o.Discovery; d.Username != "" && d.Password == "" {
		ws = append(ws, Warning{"discovery-user", "no effect without a password: set --discovery-password or ETCD_DISCOVERY_PASSWORD"})
	}
	if o.ForceNewCluster && o.Datastore != "" {
		ws = append(ws, Warning{"force-new-cluster", "option has no effect with --datastore: there are no members to remove"})
	}
	if o.ForceNewClusterBump > 0 && (!o.ForceNewCluster || o.Datastore != "") {
		ws = append(ws, Warning{"force-new-cluster-bump-revision", "the revision is not raised: that needs --force-new-cluster, and no --datastore. " +
			"keelson restore raises it in any store"})
	}
	if inert := o.FeatureGates.inert(); len(inert) > 0 {
		ws = append(ws, Warning{"feature-gates", "feature gates have no effect: " + inert.String()})
	}
	return append(ws, o.tlsAdvice()...)
}
