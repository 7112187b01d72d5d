package launch

import (
	"cmp"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/test/kit/child"
)

// Syntax selects the command line that is generated for a server.
type Syntax int

const (
	// Etcd is the command line of etcd, which is also Keelson's.
	Etcd Syntax = iota
	// Host is the command line of "keelson host". Package test/hosted supplies the certificates.
	Host
	// Kine is the command line of kine.
	Kine
	// Verbatim generates nothing: Options.Flags is the whole command line.
	Verbatim
)

// Options configure a server. In a test, the zero value is a single Keelson with an empty store.
type Options struct {
	// Binary is a path, or a name in .build/bin such as "etcd" or "keelson-f08451f0". The default is "keelson".
	Binary string
	// Syntax selects the generated flags.
	Syntax Syntax
	// Flags follow the generated flags, and so override them.
	Flags []string
	// Name is the server's name. The default is "default".
	Name string

	// Dir is an existing directory. In a test, the default is a temporary one.
	Dir string
	// DataDir is the data directory. The default is Dir/data.
	DataDir string
	// Log is the file to which the output of every start is appended. The default is Dir/server.log.
	Log string

	// Endpoint is the client address, as host:port. The default is a reserved port of 127.0.0.1.
	Endpoint string
	// Secure makes the client URL use https. Flags must then name the certificates.
	Secure bool
	// PeerURL is the URL for the other members. The default has a reserved port of 127.0.0.1.
	PeerURL string
	// InitialCluster is the value of --initial-cluster. The default lists only this server.
	InitialCluster string
	// NoInitialCluster leaves that flag out, for a server that finds its members with --peers or by discovery.
	NoInitialCluster bool

	// Env is added to the caller's environment.
	Env []string
	// WorkDir is the working directory. The default is the caller's.
	WorkDir string
	// Wrapper is a command that gets the server's command line as further arguments, and must exec it.
	Wrapper []string
	// Child configures the process. Its Log is ignored.
	Child child.Options

	// StartTimeout limits the wait until the server is ready. The default is a minute.
	StartTimeout time.Duration
	// StopTimeout limits the wait for the exit after SIGTERM. The default is 20 seconds.
	StopTimeout time.Duration
	// StopAtEnd makes the test end the server with Stop, which must succeed. By default the server is killed.
	StopAtEnd bool
}

// URL returns the client URL.
func (o *Options) URL() string {
	if o.Secure {
		return "https://" + o.Endpoint
	}
	return "http://" + o.Endpoint
}

// Args returns the command line, without the binary.
func (o *Options) Args() []string {
	var generated []string
	common := []string{"--name=" + o.Name, "--data-dir=" + o.DataDir, "--listen-client-urls=" + o.URL()}
	switch o.Syntax {
	case Etcd:
		generated = append(common, "--advertise-client-urls="+o.URL(), "--listen-peer-urls="+o.PeerURL, "--initial-advertise-peer-urls="+o.PeerURL)
		if !o.NoInitialCluster {
			generated = append(generated, "--initial-cluster="+cmp.Or(o.InitialCluster, o.Name+"="+o.PeerURL))
		}
	case Host:
		generated = append([]string{"host"}, common...)
	case Kine:
		generated = []string{"--listen-address=tcp://" + o.Endpoint, "--metrics-bind-address=0"}
	}
	return slices.Concat(generated, o.Flags)
}

// KineEndpoint returns an endpoint that means the same to kine and to Keelson. kine 0.18 decodes a Postgres URL twice, so a slash in
// the password would end the host. The password therefore moves into the query.
func KineEndpoint(endpoint string) string {
	u, err := url.Parse(endpoint)
	if err != nil || u.Scheme != "postgres" {
		return endpoint
	}
	if password, ok := u.User.Password(); ok {
		u.User = url.User(u.User.Username())
		u.RawQuery = strings.TrimPrefix(u.RawQuery+"&password="+url.QueryEscape(password), "&")
	}
	return u.String()
}

// RestoreFlags returns the flags that make "snapshot restore" write to this server's storage. They say where the data is, and which
// member it belongs to.
func (o *Options) RestoreFlags() []string {
	only := func(names ...string) []string {
		return slices.DeleteFunc(o.Args(), func(arg string) bool {
			name, _, _ := strings.Cut(arg, "=")
			return !slices.Contains(names, name)
		})
	}
	if shared := only("--datastore", "--datastore-name"); len(shared) > 0 {
		return shared
	}
	return only("--data-dir", "--name", "--initial-cluster", "--initial-cluster-token", "--initial-advertise-peer-urls")
}

// Peers returns the value of --initial-cluster or --peers that lists these servers.
func Peers(servers ...*Server) string {
	var list []string
	for _, s := range servers {
		list = append(list, s.Name+"="+s.PeerURL)
	}
	return strings.Join(list, ",")
}
