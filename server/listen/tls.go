package listen

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/base/walltime"
)

var (
	// ErrNoKeyPair says that TLS was asked for without a certificate and its key.
	ErrNoKeyPair = errors.New("KeyFile and CertFile must both be present")
	// ErrClientRejected means that a client's certificate is valid but has none of the allowed names.
	ErrClientRejected = errors.New("client certificate authentication failed")
	// ErrRevoked says that a client's certificate is on the revocation list.
	ErrRevoked = errors.New("revoked")
)

// TLSOptions configures TLS for a listener: the files to load, and which clients to accept.
type TLSOptions struct {
	// CertFile and KeyFile are the server's certificate and key, in PEM.
	CertFile, KeyFile string
	// TrustedCAFile holds the CAs of client certificates, in PEM. If it is set, clients must present a certificate.
	TrustedCAFile string
	// ClientCertAuth requires a client certificate. Without TrustedCAFile, the system's CAs verify it.
	ClientCertAuth bool
	// CRLFile lists revoked client certificates, in DER or PEM.
	CRLFile string
	// AllowedCNs and AllowedHostnames list the accepted names in client certificates. At most one of the two lists may be set.
	AllowedCNs, AllowedHostnames []string
	// CheckRemoteSAN requires a client to connect from a host named in its certificate, if the certificate names any.
	CheckRemoteSAN bool
	// Machine looks up the names for CheckRemoteSAN. Only tests set it.
	Machine machine.Machine
	// Verify, if set, demands a client certificate, and replaces all checks of it. It is called before the client has proved that it has
	// the certificate's key, so it must only refuse. The connection's state then has no verified chains.
	Verify func(tls.ConnectionState) error
	// CertificateFor returns the certificate for a TLS server name, or nil for CertFile. Optional.
	CertificateFor func(serverName string) *tls.Certificate
	// CipherSuites, MinVersion and MaxVersion are as in tls.Config. A MinVersion below TLS 1.2, or 0, means TLS 1.2.
	CipherSuites           []uint16
	MinVersion, MaxVersion uint16
	// Purpose, if set, keeps the files in use when changed ones would no longer serve it.
	Purpose *Purpose
	// Gate, if set, also judges the clients of a listener that verifies them.
	Gate Gate
	// ServerName, if set, is the name that a dialed server's certificate must have, instead of its host.
	ServerName string
	// Log records successful and failed reloads of the files. It may be nil.
	Log *slog.Logger
}

// TLS is a listener's TLS configuration. It reloads changed files at the next handshake.
type TLS struct {
	options TLSOptions
	files   *reloader
}

// NewTLS reads the files for the first time, and fails if they cannot be used.
func NewTLS(o TLSOptions) (*TLS, error) {
	if o.CertFile == "" || o.KeyFile == "" {
		return nil, fmt.Errorf("%w[key: %v, cert: %v]", ErrNoKeyPair, o.KeyFile, o.CertFile)
	}
	if err := o.checkAllowed(); err != nil {
		return nil, err
	}
	if !o.verifiesClients() {
		o.CRLFile = "" // the file is not used, so it need not exist (as in etcd)
	}
	files, err := newReloader(o, o.serverConfig)
	return &TLS{options: o, files: files}, err
}

// Check reloads the files. It returns nil if those on the disk are now in use, or if t is nil.
func (t *TLS) Check() error {
	if t == nil {
		return nil
	}
	return t.files.check()
}

// verifiesClients reports whether clients must present a certificate.
func (o *TLSOptions) verifiesClients() bool { return o.TrustedCAFile != "" || o.ClientCertAuth }

func (o *TLSOptions) checkAllowed() error {
	if len(o.AllowedCNs) > 0 && len(o.AllowedHostnames) > 0 {
		return fmt.Errorf("AllowedCNs and AllowedHostnames are mutually exclusive (cns=%q, hostnames=%q)", o.AllowedCNs, o.AllowedHostnames)
	}
	return nil
}

// ServerConfig returns a configuration that reloads changed files.
func (t *TLS) ServerConfig() *tls.Config {
	return &tls.Config{
		MinVersion:         tls.VersionTLS12,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return t.files.current(), nil },
	}
}

func (o TLSOptions) serverConfig(files tlsFiles) (*tls.Config, error) {
	pair, err := o.keyPair(files)
	if err != nil {
		return nil, err
	}
	config := o.baseConfig()
	config.Certificates = []tls.Certificate{pair}
	config.NextProtos = []string{"h2", "http/1.1"}
	if o.CertificateFor != nil {
		config.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			return o.CertificateFor(hello.ServerName), nil
		}
	}
	if o.Verify != nil {
		config.ClientAuth, config.SessionTicketsDisabled, config.VerifyConnection = tls.RequireAnyClientCert, true, o.Verify
		return config, nil
	}
	if o.verifiesClients() {
		config.ClientAuth = tls.RequireAndVerifyClientCert
		// Disable session tickets. A ticket would let a client reconnect even after the reloaded files reject its certificate.
		config.SessionTicketsDisabled = true
	}
	if config.ClientCAs, err = files.authorities(x509.ExtKeyUsageClientAuth); err != nil {
		return nil, err
	}
	return config, o.setPeerCheck(config, files)
}

// keyPair returns the certificate with its key. It refuses one with which every handshake would fail.
func (o TLSOptions) keyPair(files tlsFiles) (tls.Certificate, error) {
	pair, err := pemfile.KeyPair(files[certFile], files[keyFile])
	if err == nil && pair.Leaf.PublicKeyAlgorithm == x509.MLDSA && o.MaxVersion == tls.VersionTLS12 {
		return tls.Certificate{}, fmt.Errorf("%s has an ML-DSA key, which needs TLS 1.3: remove --tls-max-version, or use another kind of key", o.CertFile)
	}
	return pair, err
}

func (o TLSOptions) baseConfig() *tls.Config {
	return &tls.Config{CipherSuites: o.CipherSuites, MinVersion: max(o.MinVersion, tls.VersionTLS12), MaxVersion: o.MaxVersion}
}

// setPeerCheck adds a callback to config that checks the other side's certificate against the revocation list and the allowed names.
func (o TLSOptions) setPeerCheck(config *tls.Config, files tlsFiles) error {
	var revoked pemfile.Revoked
	if list := files[crlFile]; list != nil {
		var err error
		if revoked, err = list.Revoked(); err != nil {
			return err
		}
	}
	config.VerifyConnection = func(state tls.ConnectionState) error { return o.admit(state, revoked) }
	return nil
}

// admit checks an otherwise valid certificate against the revocation list and the allowed names.
func (o *TLSOptions) admit(state tls.ConnectionState, revoked pemfile.Revoked) error {
	if len(state.PeerCertificates) == 0 {
		return nil
	}
	for _, cert := range state.PeerCertificates {
		if revoked.Has(cert.SerialNumber) {
			return fmt.Errorf("transport: certificate serial %x %w", cert.SerialNumber, ErrRevoked)
		}
	}
	leaf := state.PeerCertificates[0]
	named := func(host string) bool { return leaf.VerifyHostname(host) == nil }
	switch {
	case len(o.AllowedCNs) > 0 && !slices.Contains(o.AllowedCNs, leaf.Subject.CommonName):
		return ErrClientRejected
	case len(o.AllowedHostnames) > 0 && !slices.ContainsFunc(o.AllowedHostnames, named):
		return ErrClientRejected
	case o.Gate != nil:
		return o.Gate.Admit(state)
	}
	return nil
}

// Gate judges a listener's TLS connections beyond what its files say. Its methods must be safe for concurrent use.
type Gate interface {
	// Admit is called during a handshake, after the client's certificate has been verified. An error refuses the client.
	Admit(tls.ConnectionState) error
	// Watch is called after the handshake, and may refuse too. The gate may call hangUp at any later time, but not from within Watch.
	// The server calls closed once, when the connection has ended.
	Watch(state tls.ConnectionState, remote net.Addr, hangUp func()) (closed func(), _ error)
	// Side returns a TLS configuration if the gate serves this connection itself, and otherwise nil.
	Side(*tls.ClientHelloInfo) *tls.Config
	// ServeSide gets such a connection after its handshake. It is closed afterwards, and never reaches gRPC or HTTP.
	ServeSide(context.Context, *tls.Conn)
}

// errServedAside ends a connection that the gate has served.
var errServedAside = errors.New("the gate has served the connection")

// withSide returns the configuration for one handshake. It sets aside if the gate takes the connection.
func (t *TLS) withSide(aside *bool) *tls.Config {
	config := t.ServerConfig()
	if t.options.Gate == nil {
		return config
	}
	usual := config.GetConfigForClient
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if side := t.options.Gate.Side(hello); side != nil {
			*aside = true
			return side, nil
		}
		return usual(hello)
	}
	return config
}

// checkRemote checks that a client connects from a host named in its certificate. The error texts match etcd's.
// The check is skipped for non-TCP connections, and for certificates that name no host.
func checkRemote(ctx context.Context, dns machine.Network, cert *x509.Certificate, remote net.Addr) error {
	addr, ok := remote.(*net.TCPAddr)
	if !ok || len(cert.IPAddresses) == 0 && len(cert.DNSNames) == 0 {
		return nil
	}
	host := addr.IP.String()
	if slices.ContainsFunc(cert.IPAddresses, addr.IP.Equal) {
		return nil
	}
	if len(cert.DNSNames) == 0 {
		return cert.VerifyHostname(host)
	}
	ok, err := comesFrom(ctx, dns, host, cert.DNSNames)
	switch {
	case ok:
		return nil
	case err != nil:
		return fmt.Errorf("tls: %q does not match any of DNSNames %q (%w)", host, cert.DNSNames, err)
	}
	return fmt.Errorf("tls: %q does not match any of DNSNames %q", host, cert.DNSNames)
}

// comesFrom reports whether the given IP address belongs to one of the DNS names. It tries a reverse lookup, then forward lookups. If
// nothing matches, err is the resolver's last error.
func comesFrom(ctx context.Context, dns machine.Network, host string, names []string) (ok bool, err error) {
	found, err := dns.LookupAddr(ctx, host)
	for _, name := range found {
		name = strings.TrimSuffix(name, ".")
		for _, allowed := range names {
			suffix, wildcard := strings.CutPrefix(allowed, "*")
			if name == allowed || wildcard && strings.HasSuffix(name, suffix) {
				return true, nil
			}
		}
	}
	for _, name := range names {
		if strings.HasPrefix(name, "*.") {
			continue
		}
		addrs, failed := dns.LookupHost(ctx, name)
		if slices.Contains(addrs, host) {
			return true, nil
		}
		if failed != nil {
			err = failed
		}
	}
	return false, err
}

// ClientTLS is the TLS configuration for dialing other members. It is safe for concurrent use.
type ClientTLS struct{ files *reloader }

// LoadClientTLS reads the files. The result reloads them when they change, and keeps the last good configuration if that fails.
//
// CertFile and KeyFile are the optional client certificate. The server's certificate is checked against TrustedCAFile, the
// revocation list and the allowed names. An empty TrustedCAFile means the system's CAs.
// If unverified is true, the server's certificate chain and host name are not verified. Self-signed certificates require that.
func LoadClientTLS(o TLSOptions, unverified bool) (*ClientTLS, error) {
	if (o.CertFile == "") != (o.KeyFile == "") {
		return nil, fmt.Errorf("%w[key: %v, cert: %v]", ErrNoKeyPair, o.KeyFile, o.CertFile)
	}
	if err := o.checkAllowed(); err != nil {
		return nil, err
	}
	files, err := newReloader(o, func(files tlsFiles) (*tls.Config, error) { return o.clientConfig(files, unverified) })
	if err != nil {
		return nil, err
	}
	return &ClientTLS{files}, nil
}

// Config reloads changed files, and returns the last good configuration. The pointer changes only when the files in use do.
func (t *ClientTLS) Config() *tls.Config { return t.files.current() }

// Check is like TLS.Check.
func (t *ClientTLS) Check() error {
	if t == nil {
		return nil
	}
	return t.files.check()
}

// Flaw returns why the certificate in use seems unfit for its Purpose, or nil. It can explain a refusal, but does not predict one.
func (t *ClientTLS) Flaw() error {
	t.files.mu.Lock()
	defer t.files.mu.Unlock()
	return t.files.options.flawIn(t.files.used)
}

func (o TLSOptions) clientConfig(files tlsFiles, unverified bool) (*tls.Config, error) {
	config := o.baseConfig()
	config.InsecureSkipVerify = unverified
	config.ServerName = o.ServerName
	if o.CertFile != "" {
		pair, err := o.keyPair(files)
		if err != nil {
			return nil, err
		}
		// Use a callback, so that the certificate is always sent. Go sends config.Certificates only if the server lists their CA.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	}
	var err error
	if config.RootCAs, err = files.authorities(x509.ExtKeyUsageServerAuth); err != nil {
		return nil, err
	}
	return config, o.setPeerCheck(config, files)
}

// KeyPair names a certificate and its key.
type KeyPair struct{ CertFile, KeyFile string }

// SelfSigned returns a self-signed certificate for the hosts of urls, stored in dir. It reuses an unexpired certificate.
func SelfSigned(dir string, urls []url.URL, years uint) (KeyPair, error) {
	pair := KeyPair{CertFile: filepath.Join(dir, "cert.pem"), KeyFile: filepath.Join(dir, "key.pem")}
	if found, err := tls.LoadX509KeyPair(pair.CertFile, pair.KeyFile); err == nil && time.Now().Before(found.Leaf.NotAfter) {
		return pair, nil
	}
	if err := disk.MkdirAllSynced(dir); err != nil {
		return KeyPair{}, err
	}
	cert, key, err := selfSigned(urls, years, time.Now())
	if err != nil {
		return KeyPair{}, fmt.Errorf("make a certificate: %w", err)
	}
	if err := writePEM(pair.KeyFile, "EC PRIVATE KEY", key); err != nil {
		return KeyPair{}, err
	}
	return pair, writePEM(pair.CertFile, "CERTIFICATE", cert)
}

func selfSigned(urls []url.URL, years uint, now time.Time) (cert, key []byte, err error) {
	template := &x509.Certificate{
		Subject:               pkix.Name{Organization: []string{"keelson"}},
		NotBefore:             now,
		NotAfter:              now.Add(time.Duration(years) * 365 * 24 * time.Hour),
		KeyUsage:              x509.KeyUsageKeyEncipherment | x509.KeyUsageDigitalSignature | x509.KeyUsageCRLSign,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
		IsCA:                  true,
	}
	if walltime.Unset(now.UnixMilli()) { // the certificate would expire when the clock is set
		template.NotAfter = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC) // no expiry, by RFC 5280
	}
	for _, u := range urls {
		if ip := net.ParseIP(u.Hostname()); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else if u.Hostname() != "" {
			template.DNSNames = append(template.DNSNames, u.Hostname())
		}
	}
	private, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	if cert, err = x509.CreateCertificate(rand.Reader, template, template, &private.PublicKey, private); err != nil {
		return nil, nil, err
	}
	key, err = x509.MarshalECPrivateKey(private)
	return cert, key, err
}

func writePEM(path, kind string, der []byte) error {
	return os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
}
