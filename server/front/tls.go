package front

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
)

// tlsSide is TLS with clients, or with peers.
type tlsSide struct {
	Network
	files            config.TLS
	urls, advertised config.URLs
	// folder has the certificate of --auto-tls or --peer-auto-tls.
	folder     string
	gate       listen.Gate
	serverName string
	// checkClientSAN makes forClients demand that a certificate matches the address that the client connects from.
	checkClientSAN bool
}

func (n Network) clientSide() tlsSide {
	f := n.Flags
	return tlsSide{Network: n, files: f.ClientTLS, urls: f.ListenClientURLs, advertised: f.AdvertiseClientURLs, folder: "client", gate: n.ClientGate}
}

// metricsSide checks the address of a client, as etcd does on its metrics URLs.
func (n Network) metricsSide() tlsSide {
	s := n.clientSide()
	s.checkClientSAN = true
	return s
}

func (n Network) peerSide() tlsSide {
	f := n.Flags
	return tlsSide{
		Network: n, files: f.PeerTLS, urls: f.ListenPeerURLs, advertised: f.AdvertisePeerURLs, folder: "peer", gate: n.PeerGate, serverName: n.PeerName,
	}
}

// selfSign makes or renews the certificate of --auto-tls or --peer-auto-tls.
func (s tlsSide) selfSign() (certFile, keyFile string, _ error) {
	pair, err := listen.SelfSigned(filepath.Join(s.Flags.DataDir, datadir.Fixtures, s.folder), s.urls, s.Flags.SelfSignedCertValidity)
	return pair.CertFile, pair.KeyFile, err
}

// forClients returns the TLS settings for urls. If no URL uses TLS, the result is nil and no certificate file is read, as in etcd.
func (s tlsSide) forClients(urls []url.URL) (*listen.TLS, error) {
	if !slices.ContainsFunc(urls, Secure) {
		return nil, nil
	}
	t := s.files
	if t.SelfSigns() {
		var err error
		if t.CertFile, t.KeyFile, err = s.selfSign(); err != nil {
			return nil, err
		}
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

// IsSocket reports whether a URL names a Unix socket.
func IsSocket(u url.URL) bool { return strings.HasPrefix(u.Scheme, "unix") }

// Secure reports whether a URL uses TLS.
func Secure(u url.URL) bool { return u.Scheme == "https" || u.Scheme == "unixs" }

const anybody, thisMachine, socketUsers, certified = 0, 1, 2, 3

// protectionOf ranks the least protected of the URLs. A higher rank lets fewer connect.
func protectionOf(t config.TLS, urls config.URLs) int {
	least := certified
	for _, u := range urls {
		switch {
		case Secure(u) && t.Verifies():
		case IsSocket(u):
			least = min(least, socketUsers)
		case u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback():
			least = min(least, thisMachine)
		default:
			return anybody
		}
	}
	return least
}

// CertifiedHost returns the name that the certificate at a URL must have, or "".
func CertifiedHost(u url.URL) string {
	if u.Scheme != "https" || net.ParseIP(u.Hostname()).IsUnspecified() {
		return ""
	}
	return u.Hostname()
}

// serving returns the purpose of the certificate for the advertised URLs. It is nil for a certificate that nobody verifies.
func (s tlsSide) serving() *listen.Purpose {
	if s.files.Empty() || s.gate != nil { // the server's own files need no second opinion
		return nil
	}
	p := &listen.Purpose{Serves: true}
	for _, u := range s.advertised {
		if host := CertifiedHost(u); host != "" {
			p.Hosts = append(p.Hosts, host)
		}
	}
	return p
}

// PeerTLS has the loaded TLS files of a member. It is zero for a server that is no member.
type PeerTLS struct {
	Files  config.TLS
	server *listen.TLS // nil without TLS
	Client *listen.ClientTLS
}

// Check is like listen.TLS.Check. It ignores self-signed files, because a start replaces them.
func (p PeerTLS) Check() error {
	if p.Files.SelfSigns() {
		return nil
	}
	return cmp.Or(p.server.Check(), p.Client.Check())
}

// LoadPeerTLS loads the files for serving the peer URLs, and for dialing other members.
func (n Network) LoadPeerTLS() (PeerTLS, error) {
	s := n.peerSide()
	t := s.files
	if t.SelfSigns() {
		certFile, keyFile, err := s.selfSign()
		if err != nil {
			return PeerTLS{}, err
		}
		if t.Verifies() {
			s.Logger.Warn("members are not authenticated: --peer-auto-tls overrides --peer-client-cert-auth and --peer-trusted-ca-file, as in etcd")
		}
		// Drop the other TLS settings, because self-signed certificates cannot be verified.
		t = config.TLS{CertFile: certFile, KeyFile: keyFile}
	}
	// Only with --peers could a client join by itself. etcd's flags allow one CA for both, and --pki-dir knows the members by their keys.
	anybodyJoins := n.Flags.Peers != "" && n.Flags.PKIDir == "" && len(t.AllowedCNs)+len(t.AllowedHostnames) == 0
	if anybodyJoins && sharesCA(n.Flags.ClientTLS.TrustedCAFile, t.TrustedCAFile) {
		return PeerTLS{}, errors.New("--peer-trusted-ca-file trusts a CA of --trusted-ca-file, so a client could join the cluster and read all data: " +
			"name the members' certificates with --peer-cert-allowed-hostname or --peer-cert-allowed-cn, or give the members a CA of their own")
	}
	o, err := s.options(t)
	if err != nil {
		return PeerTLS{}, err
	}
	o.CheckRemoteSAN = !t.SkipClientSANVerify
	separate := t.ClientCertFile != "" || t.ClientKeyFile != ""
	verified := t.Verifies()
	if o.Purpose != nil {
		o.Purpose.Mutual = true
		o.Purpose.Dials = verified && !separate
	}
	var server *listen.TLS
	if !t.Empty() {
		if server, err = listen.NewTLS(o); err != nil {
			return PeerTLS{}, fmt.Errorf("read the files for --peer-cert-file, --peer-key-file, --peer-trusted-ca-file and --peer-crl-file: %w", err)
		}
	}
	if separate {
		o.Purpose = &listen.Purpose{Dials: verified, Mutual: true}
		o.CertFile = t.ClientCertFile
		o.KeyFile = t.ClientKeyFile
	}
	client, err := listen.LoadClientTLS(o, s.files.SelfSigns())
	return PeerTLS{s.files, server, client}, err
}

// ReadTLS reads the TLS files as a start does. It leaves out those that a start would write itself.
func (n Network) ReadTLS() (err error) {
	f := n.Flags
	if f.PKIDir != "" {
		return nil
	}
	if !f.ClientTLS.SelfSigns() {
		_, err = n.clientSide().forClients(slices.Concat(f.ListenClientURLs, f.ListenClientHTTPURLs, f.ListenMetricsURLs))
	}
	if err == nil && f.HasFiles() && !f.PeerTLS.SelfSigns() {
		_, err = n.LoadPeerTLS()
	}
	return err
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

func (s tlsSide) options(t config.TLS) (listen.TLSOptions, error) {
	suites, err := s.Flags.CipherSuiteIDs()
	if err != nil {
		return listen.TLSOptions{}, err
	}
	lowest, err := config.TLSVersion(s.Flags.TLSMinVersion)
	if err != nil {
		return listen.TLSOptions{}, err
	}
	highest, err := config.TLSVersion(s.Flags.TLSMaxVersion)
	return listen.TLSOptions{
		CertFile: t.CertFile, KeyFile: t.KeyFile, Purpose: s.serving(), Gate: s.gate, ServerName: s.serverName,
		TrustedCAFile: t.TrustedCAFile, ClientCertAuth: t.ClientCertAuth, CRLFile: t.CRLFile,
		AllowedCNs: t.AllowedCNs, AllowedHostnames: t.AllowedHostnames,
		CipherSuites: suites, MinVersion: lowest, MaxVersion: highest, Log: s.Logger, Machine: s.Flags.Machine,
	}, err
}

// ReadCertificates returns nil if the file cannot be read, or is a pipe. The checks of the TLS files report that.
func ReadCertificates(path string) []*x509.Certificate {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return nil
	}
	file, err := pemfile.Read(path)
	if err != nil {
		return nil
	}
	all, _ := file.Certificates(x509.ExtKeyUsageClientAuth)
	return all
}
