package listen

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
)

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
