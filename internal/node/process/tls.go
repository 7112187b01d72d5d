package process

import (
	"crypto/tls"
	"fmt"
	"log/slog"
	"net/url"
	"slices"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
)

// tlsSettings has the flags for TLS with clients, or with peers.
type tlsSettings struct {
	files                  config.TLS
	selfSigned             selfSignedSettings
	cipherSuites           func() ([]uint16, error)
	minVersion, maxVersion string
	// checkClientSAN makes forClients demand that a certificate matches the address that the client connects from.
	checkClientSAN bool
	machine        machine.Machine
	logger         *slog.Logger
}

// selfSignedSettings describes the certificate of --auto-tls or --peer-auto-tls.
type selfSignedSettings struct {
	dir   string
	urls  config.URLs
	years uint
}

// forClients returns the TLS settings for urls. If no URL uses TLS, the result is nil and no certificate file is read, as in etcd.
func (s tlsSettings) forClients(urls []url.URL) (*listen.TLS, error) {
	if !slices.ContainsFunc(urls, secure) {
		return nil, nil
	}
	t := s.files
	if t.AutoTLS && t.Empty() {
		pair, err := listen.SelfSigned(s.selfSigned.dir, s.selfSigned.urls, s.selfSigned.years)
		if err != nil {
			return nil, err
		}
		t.CertFile = pair.CertFile
		t.KeyFile = pair.KeyFile
	}
	if t.Empty() {
		return nil, nil
	}
	o, err := s.options(t)
	if err != nil {
		return nil, err
	}
	o.CheckRemoteSAN = s.checkClientSAN
	files, err := listen.NewTLS(o)
	if err != nil {
		return nil, fmt.Errorf("read the files for --cert-file, --key-file, --trusted-ca-file and --client-crl-file: %w", err)
	}
	return files, nil
}

func secure(u url.URL) bool { return u.Scheme == "https" || u.Scheme == "unixs" }

// forPeers returns two sets of TLS settings: one for serving the peer URLs (nil without TLS), and one for dialing other members.
func (s tlsSettings) forPeers() (*listen.TLS, func() *tls.Config, error) {
	t := s.files
	selfSigned := false
	if t.AutoTLS && t.Empty() {
		pair, err := listen.SelfSigned(s.selfSigned.dir, s.selfSigned.urls, s.selfSigned.years)
		if err != nil {
			return nil, nil, err
		}
		if t.ClientCertAuth || t.TrustedCAFile != "" {
			s.logger.Warn("members are not authenticated: --peer-auto-tls overrides --peer-client-cert-auth and --peer-trusted-ca-file, as in etcd")
		}
		// Drop the other TLS settings, because self-signed certificates cannot be verified.
		t = config.TLS{CertFile: pair.CertFile, KeyFile: pair.KeyFile}
		selfSigned = true
	}
	o, err := s.options(t)
	if err != nil {
		return nil, nil, err
	}
	o.CheckRemoteSAN = !t.SkipClientSANVerify
	var server *listen.TLS
	if !t.Empty() {
		if server, err = listen.NewTLS(o); err != nil {
			return nil, nil, fmt.Errorf("read the files for --peer-cert-file, --peer-key-file, --peer-trusted-ca-file and --peer-crl-file: %w", err)
		}
	}
	if t.ClientCertFile != "" || t.ClientKeyFile != "" {
		o.CertFile = t.ClientCertFile
		o.KeyFile = t.ClientKeyFile
	}
	client, err := listen.NewClientTLS(o, selfSigned)
	return server, client, err
}

func (s tlsSettings) options(t config.TLS) (listen.TLSOptions, error) {
	suites, err := s.cipherSuites()
	if err != nil {
		return listen.TLSOptions{}, err
	}
	lowest, err := config.TLSVersion(s.minVersion)
	if err != nil {
		return listen.TLSOptions{}, err
	}
	highest, err := config.TLSVersion(s.maxVersion)
	return listen.TLSOptions{
		CertFile: t.CertFile, KeyFile: t.KeyFile,
		TrustedCAFile: t.TrustedCAFile, ClientCertAuth: t.ClientCertAuth, CRLFile: t.CRLFile,
		AllowedCNs: t.AllowedCNs, AllowedHostnames: t.AllowedHostnames,
		CipherSuites: suites, MinVersion: lowest, MaxVersion: highest, Log: s.logger, Machine: s.machine,
	}, err
}
