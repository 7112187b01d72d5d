package peer

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"github.com/keelson-io/keelson/internal/base/machine"
)

const (
	// The backoff stays short, so that a restarted member is found soon even after a long outage.
	firstBackoff, lastBackoff = 100 * time.Millisecond, time.Second
	// defaultDialTimeout limits one attempt to connect. The limit is short, so that members reconnect soon after a network outage.
	// A longer attempt would notice the recovery late, because the kernel doubles the retry interval after each unanswered SYN.
	defaultDialTimeout = 1500 * time.Millisecond
	// greetTimeout limits the time to connect, including the TLS handshake and the exchange of HTTP/2 SETTINGS. It is longer than
	// maxSilence, the timeout of a single read. So a member that sends nothing always causes the same error: a read timeout.
	greetTimeout = defaultDialTimeout + maxSilence + time.Second
)

var errNoTLS = errors.New("no TLS configuration for an https or unixs URL")

const unixPrefix = "unix:"

// secureKey is the key of the address attribute that says whether to use TLS.
type secureKey struct{}

func parseURL(text string) (resolver.Address, error) {
	u, err := url.Parse(text)
	if err != nil {
		return resolver.Address{}, err
	}
	a := resolver.Address{Addr: u.Host, ServerName: u.Hostname()}
	secure := false
	switch u.Scheme {
	case "https", "unixs":
		secure = true
	case "http", "unix":
	default:
		return a, fmt.Errorf("peer URL %q: the scheme must be http, https, unix or unixs", text)
	}
	if strings.HasPrefix(u.Scheme, "unix") {
		path := u.Opaque
		if path == "" {
			path = u.Host + u.Path
		}
		if path == "" {
			return a, fmt.Errorf("peer URL %q: no path", text)
		}
		a.Addr = unixPrefix + path
		if a.ServerName == "" {
			a.ServerName = "localhost"
		}
	} else if u.Port() == "" || u.Hostname() == "" {
		return a, fmt.Errorf("peer URL %q: a host and a port are needed", text)
	}
	a.Attributes = attributes.New(secureKey{}, secure)
	return a, nil
}

func parseURLs(urls []string) ([]resolver.Address, error) {
	var list []resolver.Address
	for _, text := range urls {
		a, err := parseURL(text)
		if err != nil {
			return nil, err
		}
		list = append(list, a)
	}
	if len(list) == 0 {
		return nil, errors.New("no peer URLs")
	}
	return list, nil
}

// dialer returns a function that connects to an address from parseURL. It resolves names at every attempt.
func (o dialOptions) dialer() func(context.Context, string) (net.Conn, error) {
	unix := &net.Dialer{Timeout: o.timeout}
	tcp := *unix
	if o.local.IsValid() {
		tcp.LocalAddr = net.TCPAddrFromAddrPort(netip.AddrPortFrom(o.local, 0))
	}
	return func(ctx context.Context, address string) (net.Conn, error) {
		if o.beforeDial != nil {
			if err := o.beforeDial(ctx); err != nil {
				return nil, err
			}
		}
		network, d := "tcp", &tcp
		if path, ok := strings.CutPrefix(address, unixPrefix); ok {
			network, address, d = "unix", path, unix
		}
		conn, err := o.machine.Net().Dial(ctx, d, network, address)
		if o.refused != nil && errors.Is(err, syscall.ECONNREFUSED) {
			o.refused()
		}
		if err != nil {
			return nil, err
		}
		if o.dialed != nil {
			o.dialed(conn)
		}
		return o.watch(conn), nil
	}
}

func (o dialOptions) watch(conn net.Conn) net.Conn {
	if o.silence > 0 {
		return &deadlineConn{conn, o.silence}
	}
	return conn
}

// deadlineConn is a connection with a timeout for each Read.
type deadlineConn struct {
	net.Conn
	silence time.Duration
}

func (w *deadlineConn) Read(p []byte) (int, error) {
	if err := w.SetReadDeadline(time.Now().Add(w.silence)); err != nil {
		return 0, err
	}
	return w.Conn.Read(p)
}

// schemeCredentials uses TLS if the URL's scheme requires it. The TLS configuration is fetched at each handshake.
type schemeCredentials struct{ dialOptions }

func (c schemeCredentials) ClientHandshake(ctx context.Context, name string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, auth, err := c.handshake(ctx, name, raw)
	if err != nil {
		return nil, nil, err
	}
	return counted(conn, c.count), auth, nil
}

func (c schemeCredentials) handshake(ctx context.Context, name string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	secure, _ := credentials.ClientHandshakeInfoFromContext(ctx).Attributes.Value(secureKey{}).(bool)
	if !secure {
		return insecure.NewCredentials().ClientHandshake(ctx, name, raw)
	}
	if c.tls == nil {
		return nil, nil, errNoTLS
	}
	config := c.tls()
	if config == nil {
		return nil, nil, errNoTLS
	}
	name = cmp.Or(config.ServerName, name) // gRPC would overwrite config.ServerName
	return credentials.NewTLS(config).ClientHandshake(ctx, name, c.certified(ctx, raw, config))
}

func (schemeCredentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("these credentials are a client's")
}

func (schemeCredentials) Info() credentials.ProtocolInfo            { return credentials.ProtocolInfo{} }
func (c schemeCredentials) Clone() credentials.TransportCredentials { return c }
func (schemeCredentials) OverrideServerName(string) error           { return errors.ErrUnsupported }

type dialOptions struct {
	machine machine.Machine
	tls     func() *tls.Config
	local   netip.Addr    // source address; zero means any
	timeout time.Duration // for connecting to one address
	silence time.Duration // closes a connection that receives nothing for this long; 0 means never
	count   Counter       // optional
	// beforeDial is called before each attempt. An error fails the attempt. Optional.
	beforeDial func(context.Context) error
	// dialed is called with each new connection. Optional.
	dialed func(net.Conn)
	// refused is called if nothing listens at an address. Optional.
	refused func()
}

// dial returns a client that connects on first use.
func (o dialOptions) dial(addresses []resolver.Address, more ...grpc.DialOption) (*grpc.ClientConn, error) {
	fixed := manual.NewBuilderWithScheme("keelson-peer")
	fixed.InitialState(resolver.State{Addresses: addresses})
	pause := backoff.Config{BaseDelay: firstBackoff, Multiplier: 1.6, Jitter: 0.2, MaxDelay: lastBackoff}
	all := append([]grpc.DialOption{
		grpc.WithResolvers(fixed),
		grpc.WithContextDialer(o.dialer()),
		grpc.WithTransportCredentials(schemeCredentials{o}),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pause, MinConnectTimeout: greetTimeout}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingTime, Timeout: pingTimeout, PermitWithoutStream: true}),
		grpc.WithIdleTimeout(0),
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.MaxCallSendMsgSize(math.MaxInt32)),
		grpc.WithStaticStreamWindowSize(streamWindow),
		grpc.WithStaticConnWindowSize(connWindow),
		grpc.WithReadBufferSize(bufferSize),
		grpc.WithWriteBufferSize(bufferSize),
	}, more...)
	return grpc.NewClient(fixed.Scheme()+":///member", all...)
}

// membersTimeout limits the request to one URL.
const membersTimeout = 3 * time.Second

// ClusterView is one member's view of its cluster.
type ClusterView struct {
	// Cluster is the cluster's ID. Origin identifies the log that the cluster started with, such as a restored snapshot.
	// Origin is 0 if the cluster started empty.
	Cluster, Origin uint64
	Members         []*pb.Member
}

// Dialing says how to connect to members.
type Dialing struct {
	// TLS returns the configuration for https and unixs URLs. It is called at each handshake. Optional.
	TLS func() *tls.Config
	// LocalAddr is the source address, which members check against the client certificate. If zero, the system chooses.
	LocalAddr netip.Addr
	// Machine replaces the system's network. Only tests set it.
	Machine machine.Machine
}

// Members returns the ID and members of an existing cluster, from the first URL that answers. The answer may be out of date.
func (d Dialing) Members(ctx context.Context, urls []string) (*ClusterView, error) {
	errs := []error{errors.New("no peer URL of the cluster has answered")}
	for _, text := range urls {
		var header metadata.MD
		resp, err := d.MembersAt(ctx, text, grpc.Header(&header))
		if err == nil {
			k := &ClusterView{Cluster: resp.GetHeader().GetClusterId(), Members: resp.GetMembers()}
			if k.Origin, err = readOptional(keyOrigin, header.Get(keyOrigin)); err == nil {
				return k, nil
			}
		}
		errs = append(errs, fmt.Errorf("%s: %w", text, err))
		if ctx.Err() != nil {
			break
		}
	}
	return nil, errors.Join(errs...)
}

// MembersAt requests the member list from one peer URL. The response header identifies the member that answered.
func (d Dialing) MembersAt(ctx context.Context, text string, opts ...grpc.CallOption) (*pb.MemberListResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, membersTimeout)
	defer cancel()
	conn, err := d.Dial(text)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{}, opts...)
}

// Dial returns a connection to a peer port, without the identity of a member. It connects at the first call. The caller must close it.
func (d Dialing) Dial(urls ...string) (*grpc.ClientConn, error) {
	addresses, err := parseURLs(urls)
	if err != nil {
		return nil, err
	}
	return dialOptions{machine: d.Machine, tls: d.TLS, local: d.LocalAddr, timeout: membersTimeout}.dial(addresses)
}

// Connect opens a connection to a peer URL as a member would, up to the end of the TLS handshake. The caller must close it.
// With TLS 1.3, only the first read shows whether the other side has accepted this member's certificate.
func (d Dialing) Connect(ctx context.Context, url string) (net.Conn, error) {
	address, err := parseURL(url)
	if err != nil {
		return nil, err
	}
	var config *tls.Config
	if secure, _ := address.Attributes.Value(secureKey{}).(bool); secure {
		if d.TLS != nil {
			config = d.TLS().Clone()
		}
		if config == nil {
			return nil, errNoTLS
		}
	}
	o := dialOptions{machine: d.Machine, local: d.LocalAddr, timeout: defaultDialTimeout}
	raw, err := o.dialer()(ctx, address.Addr)
	if err != nil || config == nil {
		return raw, err
	}
	config.ServerName = cmp.Or(config.ServerName, address.ServerName)
	config.NextProtos = []string{"h2"}
	conn := tls.Client(o.certified(ctx, raw, config), config)
	if err := conn.HandshakeContext(ctx); err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

// certified returns a connection whose source address is listed in this member's certificate. If the given connection has another source
// address, the function dials again from a listed address. If that fails, it returns the given connection.
//
// A machine with several addresses may choose an unlisted source address, and the other member then refuses the connection.
// etcd tolerates that, because two etcd members need a connection in only one direction. Keelson needs connections in both directions.
func (o dialOptions) certified(ctx context.Context, raw net.Conn, config *tls.Config) net.Conn {
	from, ok := raw.LocalAddr().(*net.TCPAddr)
	if !ok || o.local.IsValid() || config.GetClientCertificate == nil {
		return raw
	}
	cert, err := config.GetClientCertificate(&tls.CertificateRequestInfo{})
	if err != nil || cert.Leaf == nil || slices.ContainsFunc(cert.Leaf.IPAddresses, from.IP.Equal) {
		return raw
	}
	for _, ip := range cert.Leaf.IPAddresses {
		otherFamily := (ip.To4() == nil) != (from.IP.To4() == nil)
		if otherFamily || ip.IsLoopback() && !from.IP.IsLoopback() {
			continue
		}
		// Try ip as the source address. The dial fails at once if this machine does not have that address.
		d := net.Dialer{Timeout: o.timeout, LocalAddr: &net.TCPAddr{IP: ip}}
		if conn, err := o.machine.Net().Dial(ctx, &d, "tcp", raw.RemoteAddr().String()); err == nil {
			raw.Close()
			return o.watch(conn)
		}
	}
	return raw
}
