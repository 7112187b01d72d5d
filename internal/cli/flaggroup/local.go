package flaggroup

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/etcdclient"
)

// This file leads a client to the server on its own machine.

// WaitingError is the error of Client.Dialer if the server on this machine has no client port.
type WaitingError struct{ Server *local.Server }

func (e WaitingError) Error() string {
	return fmt.Sprintf("%v does not serve: %s", e.Server, printable.Escape(e.Server.Reason))
}

// HostError is the error of Client.Dialer if the server on this machine is a host. A Host with that Client and this Socket reaches it.
type HostError struct{ Socket string }

func (HostError) Error() string {
	return "a host has many stores: use 'keelson store' with --local, or give --endpoints and the certificate of one store"
}

// SearchMachine returns the servers on this machine.
func (c *Client) SearchMachine() (*local.Machine, error) {
	return searchMachine(c.flags.Program, local.Alternative{})
}

func searchMachine(p *command.Program, instead local.Alternative) (*local.Machine, error) {
	if p.Proc == "" {
		return nil, errors.New("the processes of this machine are unknown: give " + instead.FlagName())
	}
	m, err := local.Search(p.Proc)
	if err != nil {
		return nil, err
	}
	m.Instead = instead
	return m, nil
}

// NamesEndpoints reports whether a flag or a variable says where the server is.
func (c *Client) NamesEndpoints() bool {
	return c.flags.Given("endpoints") || c.flags.InEnviron("endpoints")
}

// FoundLocal reports whether Dialer has led to a server on this machine.
func (c *Client) FoundLocal() bool { return c.found != nil }

// findLocal points d to the server on this machine, if the flags or FindsLocal ask for that.
func (c *Client) findLocal(d *etcdclient.Dialer) (err error) {
	switch {
	case Local(c.flags):
		c.found, err = c.onlyServer()
	case c.FindsLocal && !c.NamesEndpoints() && c.flags.Program.Proc != "":
		if c.found, err = c.insteadOfDefault(d); c.found != nil {
			c.flags.Program.Note(describeFound(c.found)) // the user has not asked for that server
		}
	}
	s := c.found
	switch {
	case s == nil:
		return err
	case s.Waits():
		return WaitingError{s}
	}
	if name := c.flags.FirstGiven("cert", "user"); s.Host && name != "" {
		return command.UsageError("the socket of a host takes no --%s: give the host's URL as --endpoints without --local, or leave the flag out", name)
	}
	if s.Host {
		return HostError{s.Address()}
	}
	d.Endpoints = s.Endpoint()
	d.Route = etcdclient.Route{Endpoint: d.Endpoints, Dial: s.Dial, ProvesServer: !c.VerifiesLocal()}
	c.borrowPassword(d)
	c.Endpoints = d.Endpoints
	if err := c.borrowTLS(d.Config()); err != nil && s.Secure() {
		d.Route.Refusal = fmt.Errorf("the server requires a client certificate, and %s\n"+
			"Fix the server's files, or give --cert and --key of a client together with --local", printable.Escape(err.Error()))
	}
	return nil
}

func describeFound(s *local.Server) string {
	if s.Waits() {
		return fmt.Sprintf("Found %v on this machine.", s)
	}
	return fmt.Sprintf("Found %v on this machine, at %s.", s, s.Endpoint())
}

// LocalFlags returns the flags with which a command gets into a server on this machine, also if that server's certificates are unusable.
func (c *Client) LocalFlags(s *local.Server) []string {
	if s.Secure() && s.ClientCAFile != "" {
		if _, _, err := s.ClientCertificate(); err != nil {
			return []string{"--local", "--cert=" + cmp.Or(c.CertFile, "CLIENT.crt"), "--key=" + cmp.Or(c.KeyFile, "CLIENT.key")}
		}
	}
	return []string{"--local"}
}

// VerifiesLocal reports whether the client verifies the certificate of a server on this machine, although the kernel vouches for it.
func (c *Client) VerifiesLocal() bool { return c.flags.Given("cacert") }

// onlyServer returns the server of --local. That flag overrides the variable of --endpoints.
func (c *Client) onlyServer() (*local.Server, error) {
	if other := c.flags.FirstGiven("endpoints", "admin-socket"); other != "" {
		return nil, command.UsageError("--local and --%s exclude each other", other)
	}
	return findServer(c.flags, c.Instead)
}

// insteadOfDefault returns nil if the command should go on with the default endpoint: that serves it, or nothing better is known.
func (c *Client) insteadOfDefault(d *etcdclient.Dialer) (*local.Server, error) {
	refusal := c.askDefault(d)
	code := status.Code(refusal)
	silent := !reason.FromServer(refusal) && (code == codes.Unavailable || code == codes.DeadlineExceeded)
	wantsUser := c.User == "" && errors.Is(rpctypes.Error(refusal), rpctypes.ErrUserEmpty)
	if !silent && !wantsUser {
		return nil, nil
	}
	switch m, err := c.SearchMachine(); {
	case err != nil, len(m.Servers) == 0:
		return nil, nil
	case wantsUser: // a server has answered, so no other may take its place
		if s := m.At(c.EndpointList()); s != nil && s.Address() == c.Endpoints {
			return s, nil
		}
		return nil, nil
	default:
		return m.Only()
	}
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

// borrowPassword logs in as root with the server's file, unless the caller has said who it is.
func (c *Client) borrowPassword(d *etcdclient.Dialer) {
	if c.found.RootPasswordFile == "" || c.User != "" || c.flags.Given("cert") {
		return
	}
	password, err := c.found.RootPassword()
	if err != nil {
		c.flags.Program.NoteOnFailure(fmt.Sprintf("Continuing without the password of root: %v.", err))
		return
	}
	c.flags.Program.NoteOnFailure("Logging in as root, with the password in " + c.found.RootPasswordFile + ".")
	d.User = "root"
	d.Password = password
	c.Options = d.Options
}

// borrowTLS takes what the flags lack from the server's files. The other members may need it, even if this one has a port without TLS.
func (c *Client) borrowTLS(config *tls.Config) error {
	if c.found.ClientCAFile == "" {
		return nil
	}
	if c.CAFile == "" {
		system, _ := x509.SystemCertPool() // an image may have none
		config.RootCAs = cmp.Or(system, x509.NewCertPool())
		_ = c.found.AddAuthorities(config.RootCAs, x509.ExtKeyUsageServerAuth) // a member that cannot be verified is reported
	}
	if c.CertFile != "" {
		return nil
	}
	pair, name, err := c.found.ClientCertificate()
	if err != nil {
		return err
	}
	c.flags.Program.NoteOnFailure("Using the certificate " + name + ".")
	config.Certificates = []tls.Certificate{*pair}
	return nil
}

// chooseLocal is Choose with --local.
func (c *Host) chooseLocal() (err error) {
	if other := cmp.Or(c.flags.FirstGiven(NetworkFlags...), c.flags.FirstGiven("data-dir")); other != "" {
		return command.UsageError("--local and --%s exclude each other", other)
	}
	if c.found == nil {
		if c.found, err = c.onlyServer(); err != nil {
			return err
		}
	}
	if !c.found.Host {
		return fmt.Errorf("%v is not a 'keelson host'", c.found)
	}
	c.Socket = c.found.Address()
	return nil
}
