package process

import (
	"crypto/tls"
	"fmt"
	"net/netip"
	"net/url"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
)

// clientTLS returns the TLS settings for urls. If no URL uses TLS, the result is nil and no certificate file is read, as in etcd.
func (p *Process) clientTLS(urls []url.URL, checkSAN bool) (*listen.TLS, error) {
	if !slices.ContainsFunc(urls, secure) {
		return nil, nil
	}
	t := p.opts.ClientTLS
	if t.AutoTLS && t.Empty() {
		dir := filepath.Join(p.opts.DataDir, "fixtures", "client")
		pair, err := listen.SelfSigned(dir, p.opts.ListenClientURLs, p.opts.SelfSignedCertValidity)
		if err != nil {
			return nil, err
		}
		t.CertFile, t.KeyFile = pair.CertFile, pair.KeyFile
	}
	if t.Empty() {
		return nil, nil
	}
	o, err := p.tlsOptions(t)
	if err != nil {
		return nil, err
	}
	o.CheckRemoteSAN = checkSAN
	files, err := listen.NewTLS(o)
	if err != nil {
		return nil, fmt.Errorf("read the files for --cert-file, --key-file, --trusted-ca-file and --client-crl-file: %w", err)
	}
	return files, nil
}

func secure(u url.URL) bool { return u.Scheme == "https" || u.Scheme == "unixs" }

// peerTLS returns two sets of TLS settings: one for serving the peer URLs (nil without TLS), and one for dialing other members.
func (p *Process) peerTLS() (*listen.TLS, func() *tls.Config, error) {
	t, selfSigned := p.opts.PeerTLS, false
	if t.AutoTLS && t.Empty() {
		dir := filepath.Join(p.opts.DataDir, "fixtures", "peer")
		pair, err := listen.SelfSigned(dir, p.opts.ListenPeerURLs, p.opts.SelfSignedCertValidity)
		if err != nil {
			return nil, nil, err
		}
		if t.ClientCertAuth || t.TrustedCAFile != "" {
			p.logger.Warn("members are not authenticated: --peer-auto-tls overrides --peer-client-cert-auth and --peer-trusted-ca-file, as in etcd")
		}
		// Drop the other TLS settings, because self-signed certificates cannot be verified.
		t, selfSigned = config.TLS{CertFile: pair.CertFile, KeyFile: pair.KeyFile}, true
	}
	o, err := p.tlsOptions(t)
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
		o.CertFile, o.KeyFile = t.ClientCertFile, t.ClientKeyFile
	}
	client, err := listen.NewClientTLS(o, selfSigned)
	return server, client, err
}

// peerLocalAddr returns the source address for peer connections, or zero to let the system choose. If the feature gate SetMemberLocalAddr
// is on, it picks the first IP address in the advertised peer URLs, as etcd does. It skips loopback and unspecified addresses.
func (p *Process) peerLocalAddr() netip.Addr {
	if !p.opts.FeatureGates.Enabled("SetMemberLocalAddr") {
		return netip.Addr{}
	}
	for _, u := range p.opts.AdvertisePeerURLs {
		if addr, err := netip.ParseAddr(u.Hostname()); err == nil && !addr.IsLoopback() && !addr.IsUnspecified() {
			p.logger.Info("setting member local address", "LocalAddr", addr.String())
			return addr
		}
	}
	p.logger.Warn("unable to set a member local address due to lack of suitable local addresses", "advertise-peer-urls", p.opts.AdvertisePeerURLs.Strings())
	return netip.Addr{}
}

func (p *Process) tlsOptions(t config.TLS) (listen.TLSOptions, error) {
	suites, err := p.opts.CipherSuiteIDs()
	if err != nil {
		return listen.TLSOptions{}, err
	}
	lowest, err := config.TLSVersion(p.opts.TLSMinVersion)
	if err != nil {
		return listen.TLSOptions{}, err
	}
	highest, err := config.TLSVersion(p.opts.TLSMaxVersion)
	return listen.TLSOptions{
		CertFile: t.CertFile, KeyFile: t.KeyFile,
		TrustedCAFile: t.TrustedCAFile, ClientCertAuth: t.ClientCertAuth, CRLFile: t.CRLFile,
		AllowedCNs: t.AllowedCNs, AllowedHostnames: t.AllowedHostnames,
		CipherSuites: suites, MinVersion: lowest, MaxVersion: highest, Log: p.logger,
	}, err
}
