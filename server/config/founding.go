package config

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/machine"
)

// Founding says who this member is, and with which others it begins.
type Founding struct {
	// Name is this member's name, the key of its entry in InitialCluster.
	Name string `json:"name"`
	// AdvertisePeerURLs identify this member to the others. The member ID derives from them.
	AdvertisePeerURLs URLs `json:"initial-advertise-peer-urls"`
	// InitialCluster is the membership to begin with, as name=url[,name=url...].
	InitialCluster string `json:"initial-cluster"`
	// ClusterState is ClusterStateNew to create a cluster, or ClusterStateExisting to join one.
	ClusterState string `json:"initial-cluster-state"`
	// InitialClusterToken distinguishes clusters that have the same members. The member IDs and the cluster ID derive from this token.
	InitialClusterToken string `json:"initial-cluster-token"`
	// DNSCluster is the domain whose SRV records list the initial cluster.
	// DNSClusterServiceName is appended to the service name in those records.
	DNSCluster            string `json:"discovery-srv"`
	DNSClusterServiceName string `json:"discovery-srv-name"`
	// Discovery configures the discovery service: a separate etcd cluster through which the initial members find each other.
	Discovery Discovery `json:"discovery-config"`
}

// VerifyBootstrap checks that the initial cluster lists this member with its advertised peer URLs.
// It resolves host names if necessary. Call it only for a member without data, because a stored member list overrides the flags.
func (o *Founding) VerifyBootstrap(ctx context.Context, m machine.Machine) error {
	c, err := o.initial()
	if err != nil {
		return fmt.Errorf("error setting up initial cluster: %w", err)
	}
	if c[o.Name] == nil {
		return fmt.Errorf("couldn't find local name %q in the initial cluster configuration", o.Name)
	}
	if o.ClusterState == ClusterStateNew {
		if err := o.advertiseMatches(ctx, m, c[o.Name]); err != nil {
			return err
		}
	}
	if c.hasDuplicateURL() {
		return fmt.Errorf("initial cluster %s has duplicate url", c)
	}
	return nil
}

// initial returns the initial cluster. Until discovery has found the other members, the result holds only this member, as in etcd.
func (o *Founding) initial() (cluster, error) {
	if o.Discovers() && o.InitialCluster == "" {
		return cluster{o.Name: o.AdvertisePeerURLs}, nil
	}
	return parseCluster(o.InitialCluster)
}

// Others returns the sorted names of the other members of the initial cluster.
func (o *Founding) Others() ([]string, error) {
	c, err := o.Founders()
	delete(c, o.Name)
	return slices.Sorted(maps.Keys(c)), err
}

// Founders returns the initial cluster: the peer URLs by member name.
func (o *Founding) Founders() (map[string]URLs, error) {
	c, err := o.initial()
	if err != nil {
		return nil, fmt.Errorf("error setting up initial cluster: %w", err)
	}
	return c, nil
}

// advertiseMatches returns an error unless the advertised peer URLs match this member's URLs in the initial cluster.
func (o *Founding) advertiseMatches(ctx context.Context, m machine.Machine, initial URLs) error {
	advertised := o.AdvertisePeerURLs.Strings()
	sort.Strings(advertised)
	why := sameURLs(ctx, m, o.AdvertisePeerURLs, initial)
	if why == nil {
		return nil
	}
	if missing := without(initial.Strings(), advertised); len(missing) > 0 {
		return fmt.Errorf("--initial-cluster has %s%s but missing from --initial-advertise-peer-urls=%s (%w)",
			o.Name+"=", strings.Join(missing, ","+o.Name+"="), strings.Join(advertised, ","), why)
	}
	own := cluster{o.Name: o.AdvertisePeerURLs}
	if missing := without(advertised, initial.Strings()); len(missing) > 0 {
		return fmt.Errorf("--initial-advertise-peer-urls has %s but missing from --initial-cluster=%s", strings.Join(missing, ","), own)
	}
	return fmt.Errorf("failed to resolve %s to match --initial-cluster=%s (%w)", strings.Join(advertised, ","), own, why)
}

// sameURLs returns an error unless both lists resolve to the same addresses.
func sameURLs(ctx context.Context, m machine.Machine, a, b URLs) error {
	if len(a) != len(b) {
		return fmt.Errorf("len(%q) != len(%q)", a.Strings(), b.Strings())
	}
	if differing(a, b) < 0 {
		return nil
	}
	a, err := resolved(ctx, m, a)
	if err != nil {
		return err
	}
	if b, err = resolved(ctx, m, b); err != nil {
		return err
	}
	if i := differing(a, b); i >= 0 {
		return fmt.Errorf("resolved urls: %q != %q", a[i].String(), b[i].String())
	}
	return nil
}

func differing(a, b URLs) int {
	for i := range a {
		if a[i].Scheme != b[i].Scheme || a[i].Path != b[i].Path || canonicalHost(a[i].Host) != canonicalHost(b[i].Host) {
			return i
		}
	}
	return -1
}

// canonicalHost returns hostport with its IP address in canonical form.
func canonicalHost(hostport string) string {
	host, port, err := net.SplitHostPort(hostport)
	if err != nil {
		return hostport
	}
	if ip := net.ParseIP(host); ip != nil {
		return net.JoinHostPort(ip.String(), port)
	}
	return hostport
}

// resolved returns urls with each host name replaced by an IP address. It leaves localhost and Unix sockets unchanged.
func resolved(ctx context.Context, m machine.Machine, urls URLs) (URLs, error) {
	result := slices.Clone(urls)
	for i, u := range urls {
		host, port, err := net.SplitHostPort(u.Host)
		if u.Scheme == "unix" || u.Scheme == "unixs" || host == "localhost" {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("failed to resolve %q (%w)", u.String(), err)
		}
		ips, err := m.Net().LookupHost(ctx, host)
		if err != nil {
			return nil, fmt.Errorf("failed to resolve %q (%w)", u.String(), err)
		}
		result[i].Host = net.JoinHostPort(ips[0], port)
	}
	sort.SliceStable(result, func(i, j int) bool { return result[i].String() < result[j].String() })
	return result, nil
}

func without(list, other []string) []string {
	return slices.DeleteFunc(slices.Clone(list), func(s string) bool { return slices.Contains(other, s) })
}

// HasDefaultClusterID reports whether the peer URL and the cluster token are the defaults.
// With these defaults, etcd's formula computes the same ID for every one-member cluster.
func (o *Founding) HasDefaultClusterID() bool {
	d := Default()
	return slices.Equal(o.AdvertisePeerURLs.Strings(), d.AdvertisePeerURLs.Strings()) && o.InitialClusterToken == d.InitialClusterToken
}

// Discovery configures how a new member finds the other members through a separate etcd cluster, the discovery service.
// In a configuration file, these options are in the section discovery-config and use etcd's key names.
type Discovery struct {
	// URL and Proxy belong to version 2 of etcd's discovery. Validate refuses them.
	URL   string
	Proxy string
	// Token names the new cluster at the discovery service, and takes the place of InitialClusterToken.
	Token string
	// Endpoints are the client URLs of the discovery service.
	Endpoints []string
	// Fallback says what to do if discovery fails. Only "exit" is supported; Validate refuses "proxy".
	Fallback string

	// DialTimeout is the timeout for the authentication request. RequestTimeout is the timeout for every other request.
	DialTimeout    time.Duration
	RequestTimeout time.Duration
	// KeepAliveTime is the interval between pings. KeepAliveTimeout is how long to wait for the answer to a ping.
	KeepAliveTime    time.Duration
	KeepAliveTimeout time.Duration
	// MaxSendBytes and MaxReceiveBytes limit the size of a message. 0 means the default of etcd's client.
	MaxSendBytes    int
	MaxReceiveBytes int

	// CertFile and KeyFile are the client certificate. TrustedCAFile holds the CAs that verify the server.
	// Setting any of these three fields, or ServerName, turns TLS on.
	CertFile      string
	KeyFile       string
	TrustedCAFile string
	// ServerName is the name that the server's certificate must have. The default is the endpoint's host.
	ServerName string
	// InsecureTransport allows plaintext.
	InsecureTransport bool
	// InsecureSkipVerify accepts any certificate.
	InsecureSkipVerify bool

	// Username and Password are the credentials. If Password is empty, Username may be "name:password", which EnsureDefaults splits.
	Username string
	Password string
	// AuthToken, if set, is used instead of Username and Password.
	AuthToken string
}

func defaultDiscovery() Discovery {
	return Discovery{
		Fallback:    fallbackExit,
		DialTimeout: 2 * time.Second, RequestTimeout: 5 * time.Second,
		KeepAliveTime: 2 * time.Second, KeepAliveTimeout: 6 * time.Second,
		InsecureTransport: true,
	}
}

// discoverySection is the layout of a Discovery in etcd's configuration file.
type discoverySection struct {
	Token  *string         `json:"token"`
	Client discoveryClient `json:"client"`
}

type discoveryClient struct {
	Endpoints        *[]string       `json:"endpoints"`
	RequestTimeout   *duration       `json:"request-timeout"`
	DialTimeout      *duration       `json:"dial-timeout"`
	KeepAliveTime    *duration       `json:"keepalive-time"`
	KeepAliveTimeout *duration       `json:"keepalive-timeout"`
	MaxSendBytes     *int            `json:"max-request-bytes"`
	MaxReceiveBytes  *int            `json:"max-recv-bytes"`
	Secure           discoverySecure `json:"secure"`
	Auth             discoveryAuth   `json:"auth"`
}

type discoverySecure struct {
	CertFile           *string `json:"cert"`
	KeyFile            *string `json:"key"`
	TrustedCAFile      *string `json:"cacert"`
	ServerName         *string `json:"server-name"`
	InsecureTransport  *bool   `json:"insecure-transport"`
	InsecureSkipVerify *bool   `json:"insecure-skip-tls-verify"`
}

type discoveryAuth struct {
	Username *string `json:"username"`
	Password *string `json:"password"`
	Token    *string `json:"token"`
}

// UnmarshalJSON reads the discovery-config section of a configuration file. If a key is missing, its field in d stays unchanged.
func (d *Discovery) UnmarshalJSON(data []byte) error {
	return json.Unmarshal(data, &discoverySection{
		Token: &d.Token,
		Client: discoveryClient{
			Endpoints:      &d.Endpoints,
			RequestTimeout: (*duration)(&d.RequestTimeout), DialTimeout: (*duration)(&d.DialTimeout),
			KeepAliveTime: (*duration)(&d.KeepAliveTime), KeepAliveTimeout: (*duration)(&d.KeepAliveTimeout),
			MaxSendBytes: &d.MaxSendBytes, MaxReceiveBytes: &d.MaxReceiveBytes,
			Secure: discoverySecure{&d.CertFile, &d.KeyFile, &d.TrustedCAFile, &d.ServerName, &d.InsecureTransport, &d.InsecureSkipVerify},
			Auth:   discoveryAuth{&d.Username, &d.Password, &d.AuthToken},
		},
	})
}

func (f *flags) discovery(o *Options) {
	d := &o.Discovery
	f.begin("Discovery")
	f.value(set{&d.Endpoints}, "discovery-endpoints",
		"Client URLs of an etcd, separated by commas. The members of a new cluster find each other there, without --initial-cluster. Read only if this member has no data.")
	f.text(&d.Token, "discovery-token", "The name of the new cluster in the discovery etcd. Each new cluster needs its own. It is also the cluster's --initial-cluster-token.")
	f.duration(&d.DialTimeout, "discovery-dial-timeout", "The timeout for logging in to the discovery etcd.")
	f.duration(&d.RequestTimeout, "discovery-request-timeout", "The timeout for other requests to the discovery etcd. A request that times out is retried.")
	f.duration(&d.KeepAliveTime, "discovery-keepalive-time", "The interval between two pings to the discovery etcd.")
	f.duration(&d.KeepAliveTimeout, "discovery-keepalive-timeout", "How long the discovery etcd may take to respond to a ping.")
	f.boolean(&d.InsecureTransport, "discovery-insecure-transport", "Allow connections without TLS. TLS is still used with https URLs, or if a TLS flag for discovery is set.")
	f.boolean(&d.InsecureSkipVerify, "discovery-insecure-skip-tls-verify", "Accept any certificate from the discovery etcd. For tests only.")
	f.text(&d.CertFile, "discovery-cert", "The client certificate for the discovery etcd.")
	f.text(&d.KeyFile, "discovery-key", "The key of that certificate.")
	f.text(&d.TrustedCAFile, "discovery-cacert", "The CAs that verify the discovery etcd's certificate.")
	f.text(&d.Username, "discovery-user", "The user name for the discovery etcd, or name:password.")
	f.text(&d.Password, discoveryPassword, "The password of that user. Other users of the machine can see flags, so prefer the environment variable.")
	f.text(&o.DNSCluster, "discovery-srv", "A DNS domain. Its SRV records _etcd-server-ssl._tcp and _etcd-server._tcp name the members of the cluster, in place of --initial-cluster. Read only if this member has no data.")
	f.text(&o.DNSClusterServiceName, "discovery-srv-name", "A suffix for the SRV record names of --discovery-srv: with 'a' they are _etcd-server-ssl-a._tcp and _etcd-server-a._tcp.")
	f.value(choice{&d.Fallback, []string{fallbackExit, fallbackProxy}}, "discovery-fallback", "What to do when discovery fails. Only 'exit' is possible.")
	f.begin("Discovery, version 2 (not supported)").unused = true
	f.text(&d.URL, "discovery", "The URL of a discovery service. The server does not start.")
	f.text(&d.Proxy, "discovery-proxy", "An HTTP proxy for that service. The server does not start.")
}

// Discovers reports whether the members of the initial cluster are found by discovery.
func (o *Founding) Discovers() bool { return o.DNSCluster != "" || len(o.Discovery.Endpoints) > 0 }

func (o *Options) discoveryDefaults() {
	d := &o.Discovery
	if name, password, ok := strings.Cut(d.Username, ":"); ok && d.Password == "" {
		d.Username, d.Password = name, password
	}
	if len(d.Endpoints) > 0 {
		o.InitialClusterToken = d.Token
	}
}

// validateDiscovery checks the discovery options, after the other bootstrap checks. Errors omit the endpoints, which may hold passwords.
func (o *Options) validateDiscovery() error {
	d := &o.Discovery
	if (d.Token != "") != (len(d.Endpoints) > 0) {
		return errors.New("both --discovery-token and --discovery-endpoints must be set")
	}
	for _, e := range d.Endpoints {
		if strings.TrimSpace(e) == "" {
			return errors.New("--discovery-endpoints must not contain empty endpoints")
		}
		if strings.Contains(e, "@") && !strings.HasPrefix(e, "unix") {
			return errors.New("--discovery-endpoints must not contain a user name or a password: use --discovery-user and --discovery-password")
		}
	}
	if len(d.Endpoints) > 0 && d.RequestTimeout <= 0 {
		return fmt.Errorf("--discovery-request-timeout must be >0 (set to %v)", d.RequestTimeout)
	}
	if d.URL != "" || d.Proxy != "" {
		return ErrDiscovery
	}
	return nil
}

// duration is a time.Duration in a configuration file.
type duration time.Duration

// UnmarshalJSON reads a text such as "5s", or a number of nanoseconds.
func (d *duration) UnmarshalJSON(data []byte) error {
	var text string
	if json.Unmarshal(data, &text) != nil {
		return json.Unmarshal(data, (*time.Duration)(d))
	}
	parsed, err := human.ParseDuration(text)
	if err != nil {
		return fmt.Errorf("%s must be a duration such as 90s, 12h or 7d", data)
	}
	*d = duration(parsed)
	return nil
}
