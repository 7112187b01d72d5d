package process

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"slices"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
)

// tlsSettings has the flags for TLS with clients, or with peers.
type tlsSettings struct {
	files                  config.TLS
	advertised             config.URLs
	selfSigned             selfSignedSettings
	cipherSuites           func() ([]uint16, error)
	minVersion, maxVersion string
	// checkClientSAN makes forClients demand that a certificate matches the address that the client connects from.
	checkClientSAN bool
	// clientCAFile has the CAs whose certificates forPeers must keep out. It is set only with --peers, because etcd's flags allow one CA for both.
	clientCAFile string
	// gate and serverName are set with --pki-dir.
	gate       listen.Gate
	serverName string
	machine    machine.Machine
	logger     *slog.Logger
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
	if selfSigns(t) {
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

const anybody, thisMachine, socketUsers, certified = 0, 1, 2, 3

// protectionOf ranks the least protected of the URLs. A higher rank lets fewer connect.
func protectionOf(t config.TLS, urls config.URLs) int {
	least := certified
	for _, u := range urls {
		switch {
		case secure(u) && (t.ClientCertAuth || t.TrustedCAFile != ""):
		case u.Scheme == "unix" || u.Scheme == "unixs":
			least = min(least, socketUsers)
		case u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback():
			least = min(least, thisMachine)
		default:
			return anybody
		}
	}
	return least
}

func selfSigns(t config.TLS) bool { return t.AutoTLS && t.Empty() }

// certifiedHost returns the name that the certificate at a URL must have, or "".
func certifiedHost(u url.URL) string {
	if u.Scheme != "https" || net.ParseIP(u.Hostname()).IsUnspecified() {
		return ""
	}
	return u.Hostname()
}

// serving returns the purpose of the certificate for the advertised URLs. It is nil for a certificate that nobody verifies.
func (s tlsSettings) serving() *listen.Purpose {
	if s.files.Empty() || s.gate != nil { // the server's own files need no second opinion
		return nil
	}
	p := &listen.Purpose{Serves: true}
	for _, u := range s.advertised {
		if host := certifiedHost(u); host != "" {
			p.Hosts = append(p.Hosts, host)
		}
	}
	return p
}

// peerTLS has the loaded TLS files of a member. It is zero for a server that is no member.
type peerTLS struct {
	files  config.TLS
	server *listen.TLS // nil without TLS
	client *listen.ClientTLS
}

// check is like listen.TLS.Check. It ignores self-signed files, because a start replaces them.
func (p peerTLS) check() error {
	if selfSigns(p.files) {
		return nil
	}
	return cmp.Or(p.server.Check(), p.client.Check())
}

// forPeers loads the files for serving the peer URLs, and for dialing other members.
func (s tlsSettings) forPeers() (peerTLS, error) {
	t := s.files
	if selfSigns(t) {
		pair, err := listen.SelfSigned(s.selfSigned.dir, s.selfSigned.urls, s.selfSigned.years)
		if err != nil {
			return peerTLS{}, err
		}
		if t.ClientCertAuth || t.TrustedCAFile != "" {
			s.logger.Warn("members are not authenticated: --peer-auto-tls overrides --peer-client-cert-auth and --peer-trusted-ca-file, as in etcd")
		}
		// Drop the other TLS settings, because self-signed certificates cannot be verified.
		t = config.TLS{CertFile: pair.CertFile, KeyFile: pair.KeyFile}
	}
	if len(t.AllowedCNs)+len(t.AllowedHostnames) == 0 && sharesCA(s.clientCAFile, t.TrustedCAFile) {
		return peerTLS{}, errors.New("--peer-trusted-ca-file trusts a CA of --trusted-ca-file, so a client could join the cluster and read all data: " +
			"name the members' certificates with --peer-cert-allowed-hostname or --peer-cert-allowed-cn, or give the members a CA of their own")
	}
	o, err := s.options(t)
	if err != nil {
		return peerTLS{}, err
	}
	o.CheckRemoteSAN = !t.SkipClientSANVerify
	separate := t.ClientCertFile != "" || t.ClientKeyFile != ""
	verified := t.ClientCertAuth || t.TrustedCAFile != ""
	if o.Purpose != nil {
		o.Purpose.Mutual = true
		o.Purpose.Dials = verified && !separate
	}
	var server *listen.TLS
	if !t.Empty() {
		if server, err = listen.NewTLS(o); err != nil {
			return peerTLS{}, fmt.Errorf("read the files for --peer-cert-file, --peer-key-file, --peer-trusted-ca-file and --peer-crl-file: %w", err)
		}
	}
	if separate {
		o.Purpose = &listen.Purpose{Dials: verified, Mutual: true}
		o.CertFile = t.ClientCertFile
		o.KeyFile = t.ClientKeyFile
	}
	client, err := listen.LoadClientTLS(o, selfSigns(s.files))
	return peerTLS{s.files, server, client}, err
}

// sharesCA reports whether a CA of the clients is a CA of the peers, or was issued by one. The listeners report a file that cannot be read.
func sharesCA(clientFile, peerFile string) bool {
	read := func(path string) (all []*x509.Certificate) {
		if f, err := pemfile.Read(path); err == nil {
			all, _ = f.Certificates(x509.ExtKeyUsageClientAuth)
		}
		return all
	}
	peers := read(peerFile)
	return slices.ContainsFunc(read(clientFile), func(client *x509.Certificate) bool {
		return slices.ContainsFunc(peers, func(peer *x509.Certificate) bool { return client.Equal(peer) || client.CheckSignatureFrom(peer) == nil })
	})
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
		CertFile: t.CertFile, KeyFile: t.KeyFile, Purpose: s.serving(), Gate: s.gate, ServerName: s.serverName,
		TrustedCAFile: t.TrustedCAFile, ClientCertAuth: t.ClientCertAuth, CRLFile: t.CRLFile,
		AllowedCNs: t.AllowedCNs, AllowedHostnames: t.AllowedHostnames,
		CipherSuites: suites, MinVersion: lowest, MaxVersion: highest, Log: s.logger, Machine: s.machine,
	}, err
}
