package etcdclient

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
)

// Options say how a client reaches a server. They mean what etcdctl's flags mean. A duration of 0 sets no limit.
type Options struct {
	// Endpoints are separated by commas. Each is host:port, or a URL with http, https, unix or unixs.
	Endpoints         string
	CAFile            string // the CAs to trust instead of the system's
	CertFile, KeyFile string // the client's key pair
	SkipVerify        bool   // do not verify the server's certificate
	// FlagPrefix is what the user's flags for those files begin with, such as "standby-". Errors name these flags.
	FlagPrefix string
	// Plain uses no TLS, unless the endpoint's scheme or another option asks for it.
	Plain bool
	// NeedsLeaderToLogIn makes a login fail at once while the server has no leader. Dial then goes on, in case authentication is off.
	NeedsLeaderToLogIn bool
	// User may be NAME:PASSWORD, if Password is empty.
	User, Password   string
	DialTimeout      time.Duration // how long to wait for each endpoint
	CommandTimeout   time.Duration // how long to wait for each answer; see LimitWaits
	KeepaliveTime    time.Duration // idle time before a ping
	KeepaliveTimeout time.Duration // how long to wait for the answer to a ping
	Machine          machine.Machine
}

// Defaults returns the options of a command without flags.
func Defaults() Options {
	return Options{Endpoints: "127.0.0.1:2379", Plain: true, DialTimeout: 5 * time.Second, KeepaliveTime: 2 * time.Second, KeepaliveTimeout: 6 * time.Second}
}

// EndpointList returns the endpoints one by one.
func (o *Options) EndpointList() (all []string) {
	for endpoint := range strings.SplitSeq(o.Endpoints, ",") {
		all = append(all, strings.TrimSpace(endpoint))
	}
	return all
}

// Credentials returns the user's name and password.
func (o *Options) Credentials() (name, password string) {
	if o.Password != "" {
		return o.User, o.Password
	}
	name, password, _ = strings.Cut(o.User, ":")
	return name, password
}

// Target returns the gRPC target of an endpoint, and whether to use TLS. The URL's scheme decides whether TLS is used.
// If the endpoint has no scheme, the TLS flags decide, as in etcdctl.
func (o *Options) Target(endpoint string) (target string, secure bool, err error) {
	scheme, address, ok := strings.Cut(endpoint, "://")
	if !ok {
		scheme, address = "http", endpoint
		if o.CAFile != "" || o.CertFile != "" || o.SkipVerify || !o.Plain {
			scheme = "https"
		}
	}
	address = strings.TrimRight(address, "/")
	if address == "" {
		return "", false, errors.New("an endpoint has no address")
	}
	switch scheme {
	case "http", "https":
		return "passthrough:///" + address, scheme == "https", nil
	case "unix", "unixs":
		return "unix:" + address, scheme == "unixs", nil
	}
	return "", false, errors.New("an endpoint must be host:port, or a URL with http, https, unix or unixs")
}

// TLS loads the files and returns the configuration.
func (o *Options) TLS() (*tls.Config, error) {
	c := &tls.Config{MinVersion: tls.VersionTLS12, InsecureSkipVerify: o.SkipVerify}
	if o.CAFile != "" {
		c.RootCAs = x509.NewCertPool()
		if err := pemfile.AddAuthorities(c.RootCAs, o.CAFile, x509.ExtKeyUsageServerAuth); err != nil {
			return nil, fmt.Errorf("--%scacert: %w", o.FlagPrefix, err)
		}
	}
	if o.CertFile != "" || o.KeyFile != "" {
		// Reload the pair for each connection: a long-running command may outlive the certificate.
		c.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			pair, err := pemfile.LoadKeyPair(o.CertFile, o.KeyFile)
			if err != nil {
				return nil, fmt.Errorf("--%scert and --%[1]skey: %w", o.FlagPrefix, err)
			}
			return &pair, nil
		}
		if _, err := c.GetClientCertificate(nil); err != nil {
			return nil, err
		}
	}
	return c, nil
}
