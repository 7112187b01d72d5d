// Package etcdclient is the gRPC client that Keelson's commands and package migrate use. It handles TLS, login and snapshot download.
//
// If a connection fails, Dialer.Greet looks for the cause, and returns it as a ConnectError.
//
// A connection goes to one server, without load balancing. The package must not depend on storage or command-line flags.
// A Conn is safe for concurrent use, except for Login.
package etcdclient

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/base/reason"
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

// Dialer connects to the servers of its options.
type Dialer struct {
	Options
	// Route is optional. It must be set before the first connection.
	Route  Route
	config *tls.Config
}

// Route is a special way to one endpoint.
type Route struct {
	Endpoint string
	Dial     func(ctx context.Context, address string) (net.Conn, error)
	// ProvesServer is set if Dial makes sure who is at the other end. The server's certificate is then not verified.
	ProvesServer bool
	// Refusal is set if the server is known to refuse this client. Each connection then fails with it.
	Refusal error
}

// Config returns the settings for TLS. The caller may change them before the first connection.
func (d *Dialer) Config() *tls.Config { return d.config }

// NewDialer reads the files of the options.
func NewDialer(o Options) (*Dialer, error) {
	config, err := o.TLS()
	return &Dialer{Options: o, config: config}, err
}

// Connect connects to the first server that answers, logs in if a user is set, and returns the server's status.
func (d *Dialer) Connect(ctx context.Context) (conn *Conn, resp *pb.StatusResponse, err error) {
	conn, err = First(d.Endpoints, func(endpoint string) (conn *Conn, err error) {
		conn, resp, err = d.Dial(ctx, endpoint)
		return conn, err
	})
	return conn, resp, err
}

// Dial is like Connect for one server.
func (d *Dialer) Dial(ctx context.Context, endpoint string) (conn *Conn, resp *pb.StatusResponse, err error) {
	conn, err = d.dial(ctx, endpoint, func(ctx context.Context, conn *Conn) (err error) {
		resp, err = pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
		return err
	})
	return conn, resp, err
}

// Reach is like Dial, but also succeeds while the server's storage fails. The server cannot tell its status then.
func (d *Dialer) Reach(ctx context.Context, endpoint string) (*Conn, error) {
	return d.dial(ctx, endpoint, func(ctx context.Context, conn *Conn) error {
		_, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
		if status.Code(err) == codes.Unimplemented || errors.Is(err, rpctypes.ErrGRPCNotSupportedForLearner) {
			return nil // an answer too
		}
		return err
	})
}

func (d *Dialer) dial(ctx context.Context, endpoint string, firstCall func(context.Context, *Conn) error) (*Conn, error) {
	conn, err := d.Open(endpoint)
	if err != nil {
		return nil, err
	}
	err = d.Greet(ctx, endpoint, func(ctx context.Context) (err error) {
		login := d.logIn(ctx, conn)
		if login != nil && !errors.Is(login, ErrLoginNeedsLeader) {
			return login
		}
		if err = firstCall(ctx, conn); err != nil {
			return cmp.Or(login, err)
		}
		return nil
	})
	if err != nil && !errors.Is(err, ErrLoginNeedsLeader) {
		err = PlainError(err)
	}
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return conn, nil
}

// ErrLoginNeedsLeader is the error of Options.NeedsLeaderToLogIn.
var ErrLoginNeedsLeader = errors.New("the server has no leader, so only a client certificate can log in")

func (d *Dialer) logIn(ctx context.Context, conn *Conn) error {
	if d.User == "" {
		return nil
	}
	if d.NeedsLeaderToLogIn {
		ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	}
	name, password := d.Credentials()
	switch err := conn.Login(ctx, name, password); {
	case err == nil:
		return nil
	case d.NeedsLeaderToLogIn && errors.Is(rpctypes.Error(err), rpctypes.ErrNoLeader):
		return ErrLoginNeedsLeader
	default:
		return status.Errorf(status.Code(err), "log in as %s: %v", name, PlainError(err))
	}
}

// Open returns a connection that is made at its first call. Make that call within Greet.
func (d *Dialer) Open(endpoint string) (*Conn, error) { return d.OpenWithLimit(endpoint, nil) }

// OpenWithLimit is like Open. Each time that the connection is made, it notes the server's limit of streams, unless limit is nil.
func (d *Dialer) OpenWithLimit(endpoint string, limit *StreamLimit) (*Conn, error) {
	target, secure, err := d.Target(endpoint)
	if err != nil {
		return nil, err
	}
	opts := LimitWaits(d.CommandTimeout)
	if network := d.Machine.Network; network != nil { // otherwise gRPC dials, because it knows proxies and Unix sockets
		opts = append(opts, grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return network.Dial(ctx, new(net.Dialer), "tcp", address)
		}))
	}
	if d.routes(endpoint) {
		if d.Route.Refusal != nil {
			return nil, d.Route.Refusal
		}
		opts = append(opts, grpc.WithContextDialer(d.Route.Dial))
	}
	var config *tls.Config
	if secure {
		config = d.configFor(endpoint)
	}
	if d.KeepaliveTime > 0 {
		opts = append(opts, grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: d.KeepaliveTime, Timeout: d.KeepaliveTimeout}))
	}
	creds := credentialsOf(config)
	if limit != nil {
		creds = listeningCredentials{creds, limit}
	}
	return newConn(target, creds, opts)
}

func (d *Dialer) routes(endpoint string) bool { return endpoint == d.Route.Endpoint }

func (d *Dialer) configFor(endpoint string) *tls.Config {
	if !d.routes(endpoint) {
		return d.config
	}
	config := d.config.Clone()
	config.InsecureSkipVerify = d.SkipVerify || d.Route.ProvesServer
	return config
}

// Greet gives the first calls to an endpoint the time of DialTimeout. If they get no answer, the error says why, and is a ConnectError
// if the cause is known. Other errors are returned as they are.
func (d *Dialer) Greet(ctx context.Context, endpoint string, calls func(context.Context) error) error {
	bounded, cancel := WithTimeout(ctx, d.DialTimeout)
	defer cancel()
	err := calls(bounded)
	switch code := status.Code(err); {
	case err == nil, ctx.Err() != nil:
	case bounded.Err() != nil, code == codes.DeadlineExceeded:
		silence := fmt.Sprintf("no response within --dial-timeout (%v)", d.DialTimeout)
		if d.proxyFor(endpoint) != nil {
			return d.proxyFailure(endpoint, "there was "+silence)
		}
		return fmt.Errorf("%s: %w", silence, PlainError(err))
	case code == codes.Unavailable && !reason.FromServer(err):
		if cause := d.findCause(bounded, endpoint); cause != nil {
			return cause
		}
	}
	return err
}

// PlainError strips gRPC's prefix and status code from err. A ConnectError has neither, and stays as it is.
func PlainError(err error) error {
	if errors.As(err, new(*ConnectError)) {
		return err
	}
	return errors.New(status.Convert(err).Message())
}
