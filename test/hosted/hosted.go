// Package hosted runs "keelson host" for tests and benchmarks. It starts the processes, creates stores, and makes their certificates.
//
// The tests in this directory show that no credential of one store reaches another, and that no store goes back in silence.
package hosted

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// Options configure a Site.
type Options struct {
	// Binary is as in launch.Options.
	Binary string
	// Dir is an existing directory for the certificates, the data and the logs. The caller removes it.
	Dir string
	// Hosts is the number of processes. Zero means one. Several hosts need --datastore in Flags.
	Hosts int
	// Flags are added to each host's command line. Paths in them must be absolute.
	Flags []string
	// FirstFlags are added for the first host only.
	FirstFlags []string
	// Env holds extra environment variables.
	Env []string
}

// Site is a group of running hosts that serve the same stores.
type Site struct {
	Hosts []*launch.Server
	// CA is the hosts' --trusted-ca-file, and has signed their certificate. AdminCA is their --admin-ca-file.
	CA, AdminCA *testcert.Cert
	// Stores is an administrator's client of the first host. Its calls wait until that host runs.
	Stores adminpb.StoresClient

	binary, dir string
	admin       *grpc.ClientConn
}

// Start starts the hosts, and returns when all are ready. The caller must call Close.
func Start(ctx context.Context, o Options) (*Site, error) {
	s := &Site{CA: testcert.Root("clients"), AdminCA: testcert.Root("administrators")}
	if err := s.start(ctx, o); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// Run is like Start, for a test. It sets o.Dir, and closes the site when the test ends.
func Run(tb testing.TB, o Options) *Site {
	tb.Helper()
	o.Dir = tb.TempDir()
	s, err := Start(tb.Context(), o)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() {
		if err := s.Close(); err != nil {
			tb.Error(err)
		}
		if tb.Failed() {
			for i, p := range s.Hosts {
				tb.Logf("the end of host %d's log:\n%s", i, p.LogTail())
			}
		}
	})
	return s
}

func (s *Site) start(ctx context.Context, o Options) (err error) {
	if s.binary, err = launch.Find(cmp.Or(o.Binary, "keelson")); err != nil {
		return err
	}
	if s.dir, err = filepath.Abs(o.Dir); err != nil {
		return err
	}
	err = errors.Join(s.Save("ca", s.CA), s.Save("admin-ca", s.AdminCA), s.Save("admin", s.AdminCA.Client("admin")),
		s.Save("host", s.CA.Server("localhost", Loopback)))
	if err != nil {
		return err
	}
	flags := slices.Concat([]string{
		"--cert-file=" + s.File("host.crt"), "--key-file=" + s.File("host.key"), "--trusted-ca-file=" + s.File("ca.crt"),
		"--admin-ca-file=" + s.File("admin-ca.crt"), "--admin-socket=admin.sock", // the whole path may be too long for a socket
	}, o.Flags)
	for i := range cmp.Or(o.Hosts, 1) {
		name := fmt.Sprint("host", i)
		if err := os.Mkdir(s.File(name), 0o700); err != nil {
			return err
		}
		own := flags
		if i == 0 {
			own = slices.Concat(flags, o.FirstFlags)
		}
		p, err := launch.Start(ctx, launch.Options{
			Syntax: launch.Host, Secure: true, Binary: s.binary, Dir: s.File(name), WorkDir: s.File(name), Name: name, Flags: own, Env: o.Env,
		})
		if err != nil {
			return err
		}
		s.Hosts = append(s.Hosts, p)
	}
	s.admin, err = s.Dial(0, s.AdminCA.Client("admin"), grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
	s.Stores = adminpb.NewStoresClient(s.admin)
	return err
}

// Loopback makes a server's certificate valid for 127.0.0.1.
func Loopback(c *testcert.Cert) { c.IPAddresses = append(c.IPAddresses, net.IPv4(127, 0, 0, 1)) }

// Close kills the hosts.
func (s *Site) Close() (err error) {
	if s.admin != nil {
		err = s.admin.Close()
	}
	for _, p := range s.Hosts {
		err = errors.Join(err, p.Kill())
	}
	return err
}

// File returns the path of a file in the site's directory. The site has saved "ca", "admin-ca", "admin" and "host".
func (s *Site) File(name string) string { return filepath.Join(s.dir, name) }

// Save writes a certificate and its key to the files name.crt and name.key.
func (s *Site) Save(name string, c *testcert.Cert) error {
	return c.Write(s.File(name))
}

// Create makes a store for the clients of CA that have the store's name. It returns the certificate of one.
func (s *Site) Create(ctx context.Context, name string) (*testcert.Cert, error) {
	if _, err := s.Stores.Create(ctx, &adminpb.StoreCreateRequest{Name: name, Settings: &adminpb.StoreSettings{ClientNames: []string{name}}}); err != nil {
		return nil, fmt.Errorf("create the store %s: %w", name, err)
	}
	return s.CA.Client(name), nil
}

// Command runs "keelson store" on the first host's admin socket, and returns what it prints.
func (s *Site) Command(ctx context.Context, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, s.binary, slices.Concat([]string{"store"}, args, []string{"--admin-socket=admin.sock"})...)
	cmd.Dir = s.File("host0")
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("keelson store %s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return string(out), err
}

// TLS returns the settings of a client that trusts CA. The client shows its certificate whatever the host asks for. nil shows none.
func (s *Site) TLS(client *testcert.Cert) *tls.Config {
	var shown tls.Certificate
	if client != nil {
		shown = client.TLS()
	}
	return &tls.Config{
		RootCAs: s.CA.Pool(), ServerName: "localhost",
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &shown, nil },
	}
}

// Dial returns a client of one host. It connects at its first request. The caller must close it.
func (s *Site) Dial(host int, client *testcert.Cert, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	creds := grpc.WithTransportCredentials(credentials.NewTLS(s.TLS(client)))
	return grpc.NewClient(s.Hosts[host].Endpoint, append([]grpc.DialOption{creds}, opts...)...)
}
