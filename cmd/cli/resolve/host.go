package resolve

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/server/config"
)

// This file leads a client to the admin service of a host: by its socket, or with an administrator's certificate.

// ErrHost is the error of Client.Dialer if the command has reached a host. Client.ConnectHost then connects to it.
var ErrHost = errors.New("a host has many stores: use 'keelson store' with --local, or give --endpoints and the certificate of one store")

// Host holds the flags of a command that works only on a host.
type Host struct {
	Client
	Conn    *etcdclient.Conn // set during Call
	dataDir string
}

// Define defines the flags of both ways.
func (c *Host) Define(f *command.Flags) {
	c.dataDir = cmp.Or(f.Program.Getenv("KEELSON_NAME"), f.Program.Getenv("ETCD_NAME"), config.Default().Name) + ".etcd"
	c.CommandTimeout = cmp.Or(c.CommandTimeout, 2*time.Minute)
	f.Under("Flags that find the host", func() {
		f.Server("--admin-socket PATH", "the host's private socket; admin.sock in --data-dir if not given. "+
			"From another machine, give --endpoints and a certificate signed by a CA in the host's --admin-ca-file instead", &c.Socket)
		f.Server("--data-dir DIR", "the host's data directory. "+c.describeDefault(c.dataDir, "host"), &c.dataDir)
	})
	c.Client.Define(f)
}

// Choose decides between the socket and TLS, and sets Socket to "" for TLS. The command line counts first, then the host's variables,
// then those of etcdctl. Without any of them the command goes to the default data directory, or else to the host on this machine.
func (c *Host) Choose() error {
	f := c.flags
	socketFlag, networkFlag := f.FirstGiven("admin-socket", "data-dir") != "", f.FirstGiven(NetworkFlags...)
	namesSocket := socketFlag || f.InEnviron("admin-socket") || f.InEnviron("data-dir")
	switch {
	case f.FirstGiven(LoginFlags...) != "":
		return command.UsageError("a host has no users: use --admin-socket, or an administrator's --cert and --key")
	case socketFlag && networkFlag != "":
		return command.UsageError("--%s is for a connection over the network: leave it out, or leave out --admin-socket and --data-dir", networkFlag)
	case f.Given("admin-socket") && c.Socket == "", f.Given("data-dir") && c.dataDir == "":
		return command.UsageError("--admin-socket and --data-dir must not be empty")
	case c.CommandTimeout <= 0:
		return command.UsageError("--command-timeout must be positive")
	case For(f).Local():
		return c.chooseLocal()
	case networkFlag != "", !namesSocket && f.InEnviron("cert"):
		c.Socket = ""
		if c.CertFile == "" || c.KeyFile == "" {
			return command.UsageError("a host takes these commands only from administrators: give --cert and --key, or use --admin-socket")
		}
	case c.Socket == "" || f.Given("data-dir") && !f.Given("admin-socket"):
		c.Socket = filepath.Join(c.dataDir, datadir.AdminSocket)
		if !namesSocket && !c.NamesEndpoints() {
			return c.insteadOfDefaultDir()
		}
	}
	return nil
}

// chooseLocal is Choose with --local.
func (c *Host) chooseLocal() (err error) {
	if other := cmp.Or(c.flags.FirstGiven(NetworkFlags...), c.flags.FirstGiven("data-dir")); other != "" {
		return command.UsageError("--local and --%s exclude each other", other)
	}
	if c.found, err = c.serverOfLocalFlag(); err != nil {
		return err
	}
	if !c.found.Host {
		return fmt.Errorf("%v is not a 'keelson host'", c.found)
	}
	c.Socket = c.found.address()
	return nil
}

// insteadOfDefaultDir takes the host on this machine if the default data directory is missing. A directory without a socket is no
// reason to look further, because its host may be starting.
func (c *Host) insteadOfDefaultDir() (err error) {
	if _, err := os.Lstat(c.dataDir); !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if c.found, err = c.discover(func(s *Server) bool { return s.Host }); c.found != nil {
		c.Socket = c.found.address()
	}
	return err
}

// checkSocket is for a command that shows either one store or a whole host. It drops the variable of --admin-socket if something else
// names a server, and refuses the flag then.
func (c *Client) checkSocket() error {
	f := c.flags
	namesServer := f.FirstGiven(slices.Concat(NetworkFlags, LoginFlags)...) != ""
	switch given := f.Given("admin-socket"); {
	case For(f).Local(), !given && (namesServer || f.InEnviron("endpoints")):
		c.Socket = ""
	case given && namesServer:
		return command.UsageError("--admin-socket needs no endpoint, certificate or user: leave them out")
	case given && c.Socket == "":
		return command.UsageError("--admin-socket must not be empty")
	}
	return nil
}

// MayBeAdministrator reports whether an error comes from a server without a store's services. An administrator's certificate
// leads to one.
func (c *Client) MayBeAdministrator(err error) bool {
	return err != nil && c.CertFile != "" && (errors.Is(err, top.ErrUnsupported) || reason.UnknownService(err))
}

// ConnectHost returns a connection to a host that has answered: at Socket, or else at one of the endpoints.
func (c *Client) ConnectHost(ctx context.Context) (*etcdclient.Conn, error) {
	if c.Socket != "" {
		return c.connectSocket(ctx)
	}
	dialer, err := etcdclient.NewDialer(c.Options)
	if err != nil {
		return nil, err
	}
	return etcdclient.First(c.Endpoints, func(endpoint string) (*etcdclient.Conn, error) {
		if _, secure, err := c.Target(endpoint); err == nil && !secure {
			return nil, errors.New("an administrator's certificate needs https")
		}
		conn, err := dialer.Open(endpoint)
		if err != nil {
			return nil, err
		}
		return c.ping(ctx, dialer, endpoint, conn)
	})
}

func (c *Client) connectSocket(ctx context.Context) (*etcdclient.Conn, error) {
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", c.Socket)
	}
	if c.found != nil {
		dial = c.found.dial
	}
	// Dial first without gRPC, which hides the cause. A host that has just been started gets --dial-timeout to bind its socket.
	probe, err := dial(ctx, "")
	starting := func() bool { return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ECONNREFUSED) }
	for limit := time.Now().Add(c.DialTimeout); starting() && time.Now().Before(limit) && wait.Sleep(ctx, 50*time.Millisecond); {
		probe, err = dial(ctx, "")
	}
	switch {
	case errors.Is(err, fs.ErrPermission):
		return nil, fmt.Errorf("%w. Run the command as the host's user", err)
	case err != nil:
		return nil, fmt.Errorf("no host responds: %w. Give the --admin-socket or the --data-dir of a running 'keelson host'", err)
	}
	_ = probe.Close() // nothing was written
	opts := append(etcdclient.LimitWaits(c.CommandTimeout), grpc.WithContextDialer(dial))
	conn, err := etcdclient.New("passthrough:///localhost", nil, opts...)
	if err != nil {
		return nil, err
	}
	return c.ping(ctx, &etcdclient.Dialer{Options: c.Options}, "unix://"+c.Socket, conn)
}

// ping returns conn if it leads to the admin service. Otherwise it closes conn.
func (c *Client) ping(ctx context.Context, d *etcdclient.Dialer, endpoint string, conn *etcdclient.Conn) (*etcdclient.Conn, error) {
	err := d.Greet(ctx, endpoint, func(ctx context.Context) error {
		resp, err := adminpb.NewStoresClient(conn).Ping(ctx, new(adminpb.StorePingRequest))
		c.HostMachine = resp.GetMachine()
		return err
	})
	switch {
	case err == nil:
		return conn, nil
	case status.Code(err) == codes.Unimplemented:
		err = errors.New("this endpoint is a store, or is not a 'keelson host' at all: use the host's --admin-socket, or a certificate of its --admin-ca-file")
	}
	return nil, errors.Join(etcdclient.PlainError(err), conn.Close())
}

// Call connects, and calls fn with a context that ends after --command-timeout.
func (c *Host) Call(ctx context.Context, fn func(context.Context, adminpb.StoresClient) error) error {
	if err := c.Choose(); err != nil {
		return err
	}
	conn, err := c.ConnectHost(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	c.Conn = conn
	ctx, cancel := context.WithTimeout(ctx, c.CommandTimeout)
	defer cancel()
	switch err = fn(ctx, adminpb.NewStoresClient(conn)); {
	case err == nil:
		return nil
	case status.Code(err) == codes.DeadlineExceeded:
		return fmt.Errorf("no response within --command-timeout (%v). A change may have been made: see 'keelson store list', or run the command again", c.CommandTimeout)
	case status.Code(err) == codes.Unimplemented:
		return errors.New("the host runs an earlier release of Keelson, which lacks this command: upgrade the host")
	}
	return errors.New(human.Escape(status.Convert(err).Message()))
}
