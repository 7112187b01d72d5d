package flaggroup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/config"
)

// Host connects to the admin service of a host: by its socket, or with an administrator's certificate.
type Host struct {
	Client
	Socket, dataDir string           // after Choose, Socket is "" for TLS
	Machine         string           // the host's machine, after ConnectHost
	Conn            *etcdclient.Conn // set during Call
}

// Define defines the flags of both ways.
func (c *Host) Define(f *command.Flags) {
	c.dataDir = cmp.Or(f.Program.Getenv("KEELSON_NAME"), f.Program.Getenv("ETCD_NAME"), config.Default().Name) + ".etcd"
	c.CommandTimeout = cmp.Or(c.CommandTimeout, 2*time.Minute)
	f.Under("Flags that find the host", func() {
		f.Server("--admin-socket PATH", "the host's private socket; admin.sock in --data-dir if not given. "+
			"From another machine, give --endpoints and a certificate signed by a CA in the host's --admin-ca-file instead", &c.Socket)
		f.Server("--data-dir DIR", "the host's data directory; "+c.dataDir+" if not given", &c.dataDir)
	})
	c.Client.Define(f)
}

// Choose decides between the socket and TLS. The command line counts first, then the host's variables, then those of etcdctl.
func (c *Host) Choose() error {
	f := c.flags
	set := f.InEnviron
	local, remote := f.Given("admin-socket") || f.Given("data-dir"), slices.IndexFunc(NetworkFlags, f.Given)
	switch {
	case f.FirstGiven(LoginFlags...) != "":
		return command.UsageError("a host has no users: use --admin-socket, or an administrator's --cert and --key")
	case local && remote >= 0:
		return command.UsageError("--%s is for a connection over the network: leave it out, or leave out --admin-socket and --data-dir", NetworkFlags[remote])
	case f.Given("admin-socket") && c.Socket == "", f.Given("data-dir") && c.dataDir == "":
		return command.UsageError("--admin-socket and --data-dir must not be empty")
	case c.CommandTimeout <= 0:
		return command.UsageError("--command-timeout must be positive")
	case Local(f):
		return c.chooseLocal()
	case remote >= 0, !local && !set("admin-socket") && !set("data-dir") && set("cert"):
		c.Socket = ""
		if c.CertFile == "" || c.KeyFile == "" {
			return command.UsageError("a host takes these commands only from administrators: give --cert and --key, or use --admin-socket")
		}
	case c.Socket == "" || f.Given("data-dir") && !f.Given("admin-socket"):
		c.Socket = filepath.Join(c.dataDir, datadir.AdminSocket)
	}
	return nil
}

// ConnectHost returns a connection to a host that has answered.
func (c *Host) ConnectHost(ctx context.Context) (*etcdclient.Conn, error) {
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

func (c *Host) connectSocket(ctx context.Context) (*etcdclient.Conn, error) {
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", c.Socket)
	}
	if c.found != nil {
		dial = c.found.Dial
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
func (c *Host) ping(ctx context.Context, d *etcdclient.Dialer, endpoint string, conn *etcdclient.Conn) (*etcdclient.Conn, error) {
	err := d.Greet(ctx, endpoint, func(ctx context.Context) error {
		resp, err := adminpb.NewStoresClient(conn).Ping(ctx, new(adminpb.StorePingRequest))
		c.Machine = resp.GetMachine()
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
	return errors.New(printable.Escape(status.Convert(err).Message()))
}
