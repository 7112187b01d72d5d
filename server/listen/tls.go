package listen

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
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
