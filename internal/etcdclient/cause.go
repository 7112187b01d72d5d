package etcdclient

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// This file finds out why a connection has failed. gRPC keeps only the text of an error, and often that of a write which came after the
// server's refusal. So a probe repeats the steps of the connection. It makes no call.

// ConnectError is the error of a connection whose cause is known. Its text is for people.
type ConnectError struct{ text string }

func (e *ConnectError) Error() string { return e.text }

// GRPCStatus gives the error the code of the call that has failed.
func (e *ConnectError) GRPCStatus() *status.Status { return status.New(codes.Unavailable, e.text) }

func because(format string, args ...any) *ConnectError {
	return &ConnectError{fmt.Sprintf(format, args...)}
}

// probeTimeout limits a probe.
const probeTimeout = 5 * time.Second

// findCause returns nil if the probe succeeds, or fails for a cause that it does not know.
func (d *Dialer) findCause(ctx context.Context, endpoint string) *ConnectError {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	conn, failure := d.probeNetwork(ctx, endpoint)
	if conn == nil {
		return failure
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	_, address, secure := d.addressOf(endpoint)
	host, _, _ := net.SplitHostPort(address) // a socket's path has no host
	host = cmp.Or(host, "localhost")
	if secure {
		config := d.configFor(endpoint).Clone()
		config.ServerName = cmp.Or(config.ServerName, host)
		return d.probeTLS(conn, config)
	}
	// No CA is trusted, so the handshake ends at the server's certificate.
	config := &tls.Config{ServerName: host, RootCAs: x509.NewCertPool(), NextProtos: []string{http2.NextProtoTLS}}
	if errors.As(tls.Client(conn, config).Handshake(), new(*tls.CertificateVerificationError)) {
		return because("the port requires TLS: give an endpoint with https:// or unixs://, and --%scacert. The server may need "+
			"--%[1]scert and --%[1]skey too. On its own machine, most commands take --local instead", d.FlagPrefix)
	}
	return nil
}

// addressOf is for an endpoint that Target accepts.
func (o *Options) addressOf(endpoint string) (network, address string, secure bool) {
	target, secure, _ := o.Target(endpoint)
	if path, ok := strings.CutPrefix(target, "unix:"); ok {
		return "unix", path, secure
	}
	return "tcp", strings.TrimPrefix(target, "passthrough:///"), secure
}

// probeNetwork takes the same way as gRPC. It returns a connection, a cause, or neither.
func (d *Dialer) probeNetwork(ctx context.Context, endpoint string) (conn net.Conn, _ *ConnectError) {
	network, address, _ := d.addressOf(endpoint)
	var err error
	switch proxy := d.proxyFor(endpoint); {
	case proxy != nil:
		if conn, err = tunnel(ctx, proxy, address); err != nil {
			return nil, d.proxyFailure(endpoint, err.Error())
		}
	case d.routes(endpoint):
		conn, err = d.Route.Dial(ctx, address)
	default:
		conn, err = d.Machine.Net().Dial(ctx, new(net.Dialer), network, address)
	}
	switch lookup, _ := errors.AsType[*net.DNSError](err); {
	case err == nil:
		return conn, nil
	case errors.Is(err, syscall.ECONNREFUSED):
		return nil, because("connection refused: no server listens at %s", address)
	case errors.Is(err, syscall.EHOSTUNREACH), errors.Is(err, syscall.ENETUNREACH):
		return nil, because("this machine has no route to %s, or the machine there is off", address)
	case lookup != nil && lookup.IsNotFound:
		return nil, because("the host name %s is not known to DNS", lookup.Name)
	}
	return nil, nil
}

// proxyFor returns the proxy through which gRPC connects to an endpoint, or nil.
func (d *Dialer) proxyFor(endpoint string) *url.URL {
	network, address, _ := d.addressOf(endpoint)
	if network != "tcp" || d.Machine.Network != nil || d.routes(endpoint) {
		return nil
	}
	proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: "https", Host: address}}) // gRPC reports an invalid one
	return proxy
}

// proxyFailure names only the proxy's address, because its URL may have a password.
func (d *Dialer) proxyFailure(endpoint, what string) *ConnectError {
	_, address, _ := d.addressOf(endpoint)
	variable, exceptions := "HTTPS_PROXY", "NO_PROXY"
	if os.Getenv(variable) == "" {
		variable = strings.ToLower(variable)
	}
	if os.Getenv(exceptions) == "" && os.Getenv("no_proxy") != "" {
		exceptions = "no_proxy"
	}
	host := (&url.URL{Host: address}).Hostname()
	return because("the variable %s sends the connection through the proxy %s, and %s. To connect directly, add %s to %s",
		variable, d.proxyFor(endpoint).Host, what, host, exceptions)
}

// tunnel asks a proxy for a connection. Its error continues a sentence about the proxy.
func tunnel(ctx context.Context, proxy *url.URL, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(proxy.Hostname(), cmp.Or(proxy.Port(), "443")))
	if err != nil {
		return nil, errors.New("that proxy cannot be reached")
	}
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	req := &http.Request{Method: http.MethodConnect, URL: &url.URL{Host: address}, Header: http.Header{}}
	if proxy.User != nil {
		password, _ := proxy.User.Password()
		req.SetBasicAuth(proxy.User.Username(), password)
		req.Header = http.Header{"Proxy-Authorization": req.Header["Authorization"]}
	}
	_ = req.Write(conn) // a failure shows in the read
	resp, err := http.ReadResponse(bufio.NewReader(conn), req)
	if err == nil && resp.StatusCode == http.StatusOK {
		return conn, nil
	}
	conn.Close()
	if err != nil {
		return nil, errors.New("that proxy does not respond")
	}
	return nil, fmt.Errorf("that proxy refuses it (%d %s)", resp.StatusCode, http.StatusText(resp.StatusCode))
}

// probeTLS changes config.
func (d *Dialer) probeTLS(raw net.Conn, config *tls.Config) *ConnectError {
	var offer clientOffer
	config.NextProtos = []string{http2.NextProtoTLS}
	config.GetClientCertificate = offer.recorder(config.Clone())
	conn := tls.Client(raw, config)
	err := conn.Handshake()
	if err == nil { // with TLS 1.3 the server's verdict comes later
		_, _ = io.WriteString(conn, http2.ClientPreface) // the read has the better error
		_ = http2.NewFramer(conn, nil).WriteSettings()
		_, err = conn.Read(make([]byte, 1))
	}
	if refused, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return d.serverCertFailure(refused)
	}
	if errors.As(err, new(tls.RecordHeaderError)) {
		return because("the port has no TLS: give an endpoint with http:// or unix://")
	}
	if remote, ok := errors.AsType[*net.OpError](err); ok && remote.Op == "remote error" && offer.request != nil {
		return offer.failure(remote.Err, d.FlagPrefix)
	}
	return nil
}

func (d *Dialer) serverCertFailure(refused *tls.CertificateVerificationError) *ConnectError {
	leaf := refused.UnverifiedCertificates[0]
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](refused.Err); ok && invalid.Reason == x509.Expired {
		return because("the server's certificate %s. If that is not the time, set this machine's clock. Otherwise check the "+
			"clock of the server, and renew its certificate", validity(invalid.Cert))
	}
	if wrong, ok := errors.AsType[x509.HostnameError](refused.Err); ok {
		return because("the server's certificate is not valid for %s. It has the DNS names %q, and the IP addresses %v",
			wrong.Host, leaf.DNSNames, leaf.IPAddresses)
	}
	if errors.As(refused.Err, new(x509.UnknownAuthorityError)) {
		return because("the server's certificate is signed by an unknown CA, %q: give that CA with --%scacert",
			leaf.Issuer.CommonName, d.FlagPrefix)
	}
	return nil
}

// validity describes a certificate that is not valid now. TLS uses the real clock, so this does too.
func validity(cert *x509.Certificate) string {
	const layout = "2006-01-02 15:04 UTC"
	now := time.Now().UTC()
	text := "has expired on " + cert.NotAfter.UTC().Format(layout)
	if now.Before(cert.NotBefore) {
		text = "is not valid before " + cert.NotBefore.UTC().Format(layout)
	}
	return text + ", and this machine's clock says " + now.Format(layout)
}

// clientOffer has the server's request for a certificate, and the client's response.
type clientOffer struct {
	request *tls.CertificateRequestInfo
	chain   []*x509.Certificate
}

// recorder returns a GetClientCertificate that sends the certificate of config.
func (o *clientOffer) recorder(config *tls.Config) func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
	return func(request *tls.CertificateRequestInfo) (pair *tls.Certificate, err error) {
		switch {
		case config.GetClientCertificate != nil:
			if pair, err = config.GetClientCertificate(request); err != nil {
				return nil, err
			}
		case len(config.Certificates) > 0:
			pair = &config.Certificates[0]
		default:
			pair = new(tls.Certificate)
		}
		o.request = request
		o.chain, err = x509.ParseCertificates(slices.Concat(pair.Certificate...))
		return pair, err
	}
}

// These alerts are in RFC 8446, section 6.
const (
	alertBadCertificate tls.AlertError = 42
	alertRevoked        tls.AlertError = 44
	alertExpired        tls.AlertError = 45
	alertUnknownCA      tls.AlertError = 48
)

// failure explains the server's alert. Older servers send alertBadCertificate for every cause, so it looks at the certificate too.
func (o *clientOffer) failure(alert error, flagPrefix string) *ConnectError {
	if len(o.chain) == 0 {
		return because("the server requires a client certificate: give --%scert and --%[1]skey", flagPrefix)
	}
	is := func(a tls.AlertError) bool { return alert.Error() == a.Error() } // package tls does not export the type of a received alert
	leaf, now := o.chain[0], time.Now()
	name := fmt.Sprintf("the client certificate %q", leaf.Subject.CommonName)
	switch {
	case now.After(leaf.NotAfter), now.Before(leaf.NotBefore):
		return because("%s %s. If that is the time, get a new certificate", name, validity(leaf))
	case is(alertExpired):
		return because("the server says that %s or its CA has expired, or is not valid yet. The certificate is valid from %s to %s, "+
			"so the server's clock may be wrong", name, leaf.NotBefore.UTC().Format(time.DateOnly), leaf.NotAfter.UTC().Format(time.DateOnly))
	case is(alertUnknownCA), is(alertBadCertificate) && !o.hasWantedCA():
		return because("the server does not trust the CA %q, which has signed %s. That CA is of another cluster, or was retired: "+
			"get a certificate from this cluster's CA", leaf.Issuer.CommonName, name)
	case is(alertBadCertificate), is(alertRevoked):
		return because("the server refuses %s (serial %x). It has been revoked, or the server does not allow its name or its key usage: "+
			"get a new certificate", name, leaf.SerialNumber)
	}
	return nil
}

func (o *clientOffer) hasWantedCA() bool {
	wanted := o.request.AcceptableCAs
	return len(wanted) == 0 || slices.ContainsFunc(o.chain, func(c *x509.Certificate) bool {
		return slices.ContainsFunc(wanted, func(ca []byte) bool { return bytes.Equal(ca, c.RawIssuer) })
	})
}
