package resolve

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/passwordfile"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/etcdclient"
)

// This file leads a client to the server on its own machine.

// WaitingError is the error of Client.Dialer if the server on this machine has no client port.
type WaitingError struct{ Server *Server }

func (e WaitingError) Error() string {
	return fmt.Sprintf("%v does not serve: %s", e.Server, printable.Escape(e.Server.Reason))
}

// findServer returns the server on this machine that the client goes to, or nil if it goes to its endpoints.
func (c *Client) findServer(d *etcdclient.Dialer) (*Server, error) {
	switch {
	case For(c.flags).Local():
		return c.serverOfLocalFlag()
	case c.NamesEndpoints(), c.flags.Program.Proc == "":
		return nil, nil
	}
	refusal := c.askDefault(d)
	code := status.Code(refusal)
	// A port that demands TLS or a client certificate is unreachable too.
	unreachable := !reason.FromServer(refusal) && (code == codes.Unavailable || code == codes.DeadlineExceeded)
	wantsUser := c.User == "" && errors.Is(rpctypes.Error(refusal), rpctypes.ErrUserEmpty)
	hasCredentials := c.User != "" || c.CertFile != ""
	switch {
	case wantsUser: // the server that has answered is the one that the caller meant, so no other may take its place
		return c.discover(func(s *Server) bool { return !s.Waits() && s.address() == c.Endpoints })
	case unreachable && hasCredentials:
		// The credentials are meant for the default endpoint. If that is a port forward which has ended, no other server may get them.
		return c.discover(func(s *Server) bool { return s.address() == c.Endpoints })
	case unreachable:
		return c.discover(func(*Server) bool { return true })
	}
	return nil, nil
}

// serverOfLocalFlag returns the server of --local. That flag overrides the variables of --endpoints and --admin-socket.
func (c *Client) serverOfLocalFlag() (*Server, error) {
	if other := c.flags.FirstGiven("endpoints", "admin-socket"); other != "" {
		return nil, command.UsageError("--local and --%s exclude each other", other)
	}
	return For(c.flags).running(cmp.Or(c.Instead, "endpoints"))
}

// askDefault makes one call to the default endpoint, without a login.
func (c *Client) askDefault(d *etcdclient.Dialer) error {
	conn, err := d.Open(c.Endpoints)
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), cmp.Or(c.DialTimeout, etcdclient.Defaults().DialTimeout))
	defer cancel()
	_, err = pb.NewMaintenanceClient(conn).Status(ctx, new(pb.StatusRequest))
	return err
}

// discover returns the server that takes the place of a default which does not serve the command. It must be the only one on this
// machine that fits. Without a result the command goes on with the default, and reports what is wrong there.
func (c *Client) discover(fits func(*Server) bool) (*Server, error) {
	m, err := For(c.flags).Search()
	if err != nil {
		return nil, nil
	}
	m.Servers = slices.DeleteFunc(m.Servers, func(s *Server) bool { return !fits(s) })
	if len(m.Servers) == 0 {
		return nil, nil
	}
	if c.Destructive {
		c.flags.Program.NoteOnFailure("A server runs on this machine, but this command uses it only with --local.")
		return nil, nil
	}
	s, err := m.only("endpoints")
	if err == nil {
		c.flags.Program.Note(s.describeFound()) // the user has not named this server, so the note does not wait for a failure
	}
	return s, err
}

// route points d to the server that was found, and fills in the credentials that the flags lack.
func (c *Client) route(d *etcdclient.Dialer) error {
	s := c.found
	switch identity := c.flags.FirstGiven("cert", "user"); {
	case s.Waits():
		return WaitingError{s}
	case s.Host && identity != "":
		return command.UsageError("the socket of a host takes no --%s: give the host's URL as --endpoints without --local, or leave the flag out", identity)
	case s.Host:
		c.Socket = s.address()
		return ErrHost
	}
	d.Endpoints = s.Endpoint()
	d.Route = etcdclient.Route{Endpoint: d.Endpoints, Dial: s.dial, ProvesServer: !c.VerifiesLocal()}
	c.borrowPassword(d)
	c.Options = d.Options
	if err := c.borrowTLS(d.Config()); err != nil && secure(s.Endpoint()) {
		d.Route.Refusal = fmt.Errorf("the server requires a client certificate, and %s\n"+
			"Fix the server's files, or give --cert and --key of a client together with --local", printable.Escape(err.Error()))
	}
	return nil
}

// borrowPassword logs in as root with the server's file, unless the caller has said who it is.
func (c *Client) borrowPassword(d *etcdclient.Dialer) {
	if c.found.RootPasswordFile == "" || c.User != "" || c.flags.Given("cert") {
		return
	}
	password, err := readFile(c.found.process, c.found.RootPasswordFile, passwordfile.Read)
	if err != nil {
		c.flags.Program.NoteOnFailure(fmt.Sprintf("Continuing without the password of root: %v.", err))
		return
	}
	c.flags.Program.NoteOnFailure("Logging in as root, with the password in " + c.found.RootPasswordFile + ".")
	d.User = "root"
	d.Password = password
}

// borrowTLS takes what the flags lack from the server's files. The other members may need it, even if this one has a port without TLS.
func (c *Client) borrowTLS(config *tls.Config) error {
	if c.found.ClientCAFile == "" {
		return nil
	}
	if c.CAFile == "" {
		system, _ := x509.SystemCertPool() // an image may have none
		config.RootCAs = cmp.Or(system, x509.NewCertPool())
		_ = c.found.addClientCAs(config.RootCAs, x509.ExtKeyUsageServerAuth) // a member that cannot be verified is reported
	}
	if c.CertFile != "" {
		return nil
	}
	pair, name, err := c.found.clientCertificate()
	if err != nil {
		return err
	}
	c.flags.Program.NoteOnFailure("Using the certificate " + name + ".")
	config.Certificates = []tls.Certificate{*pair}
	return nil
}

// Connect connects to the server as --local does. It prints nothing, and ignores the caller's flags and variables.
func (s *Server) Connect(ctx context.Context, m machine.Machine) (*etcdclient.Conn, *pb.StatusResponse, error) {
	c := Client{Options: etcdclient.Defaults(), flags: command.NewFlags(new(command.Program)), found: s}
	c.Machine = m
	return c.Connect(ctx)
}

// NamesEndpoints reports whether a flag or a variable says where the server is.
func (c *Client) NamesEndpoints() bool {
	return c.flags.Given("endpoints") || c.flags.InEnviron("endpoints")
}

// FoundLocal reports whether Dialer has led to a server on this machine.
func (c *Client) FoundLocal() bool { return c.found != nil }

// VerifiesLocal reports whether the client verifies the certificate of a server on this machine, although the kernel vouches for it.
func (c *Client) VerifiesLocal() bool { return c.flags.Given("cacert") }

// LocalFlags returns the flags with which a command gets into a server on this machine, also if that server's certificates are unusable.
func (c *Client) LocalFlags(s *Server) []string {
	if secure(s.Endpoint()) && s.ClientCAFile != "" {
		if _, _, err := s.clientCertificate(); err != nil {
			return []string{"--local", "--cert=" + cmp.Or(c.CertFile, "CLIENT.crt"), "--key=" + cmp.Or(c.KeyFile, "CLIENT.key")}
		}
	}
	return []string{"--local"}
}
