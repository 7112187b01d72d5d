package resolve

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/term"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/migrate"
	"github.com/keelson-io/keelson/internal/status/top"
)

// Client holds etcdctl's flags for a connection. All commands that call a server have them.
type Client struct {
	// CommandTimeout may be given a default before the flags are defined.
	etcdclient.Options
	// Bulk is for a command that moves a whole store. It does not read ETCDCTL_COMMAND_TIMEOUT, which is meant for single requests.
	Bulk bool
	// UsualTimeout describes what the command does without --command-timeout, if that is neither a duration nor no limit.
	UsualTimeout string
	// Destructive is for a command that deletes or replaces something. It goes to the server on this machine only with --local.
	// Otherwise a command for a test server at the default endpoint would change the real server whenever the test server is down.
	Destructive bool
	// Instead names the flag to give if --local finds no server. The default is "endpoints".
	Instead string
	// Socket is the admin socket of a host, or "". A command that also works on a host binds --admin-socket to it.
	Socket string
	// HostMachine is the name of the host's machine, after ConnectHost.
	HostMachine string

	flags        *command.Flags
	passwordFile string
	prepared     *etcdclient.Dialer
	found        *Server // the server on this machine that the client goes to, or nil
}

var (
	// NetworkFlags are the flags that say where a server is, and how to trust it. LoginFlags name a user, and TimingFlags set limits.
	NetworkFlags = []string{"endpoints", "cacert", "cert", "key", "insecure-skip-tls-verify", "insecure-transport"}
	LoginFlags   = []string{"user", "password", "password-file"}
	TimingFlags  = []string{"dial-timeout", "command-timeout", "keepalive-time", "keepalive-timeout"}
)

// Define defines all the flags.
func (c *Client) Define(f *command.Flags) {
	c.begin(f)
	DefineLocal(f)
	f.Under("Flags for the connection", func() {
		f.Client("--endpoints URL[,URL…]", "the servers; the first that responds is used. "+c.describeDefault(c.Endpoints, "server"), &c.Endpoints)
		f.Client("--insecure-transport=false", "use TLS even without a certificate or https://", &c.Plain)
		c.defineAccess(f)
	})
}

// describeDefault returns the help for where the command goes without flags. kind is "server" or "host".
func (c *Client) describeDefault(usual, kind string) string {
	if c.Destructive {
		return "If not given: " + usual + ". The command looks for the " + kind + " on this machine only with --local"
	}
	return "If not given: " + usual + ", or else the " + kind + " on this machine"
}

// DefineForURLs is for a command that has other flags for the URLs of its servers.
func (c *Client) DefineForURLs(f *command.Flags) {
	c.begin(f)
	f.Under("Flags for a running server", func() { c.defineAccess(f) })
}

// begin sets the defaults, and defines the one flag whose default differs between the commands.
func (c *Client) begin(f *command.Flags) {
	timeout, usual := c.CommandTimeout, cmp.Or(c.UsualTimeout, "no limit")
	if timeout > 0 {
		usual = timeout.String()
	}
	c.flags = f
	c.Options = etcdclient.Defaults()
	c.CommandTimeout = timeout
	c.Machine = f.Program.Machine
	define := f.Client
	if c.Bulk {
		define = f.Own
	}
	define("--command-timeout DURATION", "how long to wait for a response; "+usual+" if not given", &c.CommandTimeout)
}

func (c *Client) defineAccess(f *command.Flags) {
	f.Client("--cacert FILE", "the CA that signed the server's certificate", &c.CAFile)
	f.Client("--cert FILE, --key FILE", "the client's certificate and key", &c.CertFile, &c.KeyFile)
	f.Client("--insecure-skip-tls-verify", "do not verify the server's certificate. For tests only", &c.SkipVerify)
	f.Client("--user NAME[:PASSWORD]", "the user, if authentication is enabled. On a terminal, the command prompts for a missing password", &c.User)
	f.Client("--password PASSWORD", "the user's password, if --user has none", &c.Password)
	f.Client("--password-file FILE", "a file with that password", &c.passwordFile)
	f.Client("--dial-timeout DURATION", fmt.Sprintf("how long to wait for a connection; %v if not given", c.DialTimeout), &c.DialTimeout)
	f.Client("--keepalive-time DURATION", fmt.Sprintf("the interval of pings on an idle connection; %v if not given", c.KeepaliveTime), &c.KeepaliveTime)
	f.Client("--keepalive-timeout DURATION", fmt.Sprintf("how long to wait for the response to a ping; %v if not given", c.KeepaliveTimeout), &c.KeepaliveTimeout)
}

// GivenFlag returns the name of one of the flags that is on the command line, or "". --local does not count.
func (c *Client) GivenFlag() string {
	return c.flags.FirstGiven(slices.Concat(NetworkFlags, LoginFlags, TimingFlags)...)
}

// Connect connects to the first server that answers, logs in if a user is set, and returns the server's status.
func (c *Client) Connect(ctx context.Context) (*etcdclient.Conn, *pb.StatusResponse, error) {
	dialer, err := c.Dialer()
	if err != nil {
		return nil, nil, err
	}
	return dialer.Connect(ctx)
}

// Dialer decides which server the command goes to, and with which credentials. The first of these that applies wins:
//
//  1. --local: the server on this machine.
//  2. --admin-socket, or its variable if nothing names an endpoint or a user: a host.
//  3. --endpoints, or its variable.
//  4. The default endpoint, if it serves the command.
//  5. The server on this machine, as with --local. This is not for a Destructive command. And if the caller has a user or a
//     certificate of its own, the server must be at the default endpoint.
//
// The error is ErrHost for a host, and a WaitingError for a server without a client port. Dialer keeps its result, because a file of
// the flags may be a pipe, which can be read only once.
func (c *Client) Dialer() (*etcdclient.Dialer, error) {
	if c.prepared != nil {
		return c.prepared, nil
	}
	if err := c.checkSocket(); err != nil {
		return nil, err
	}
	if c.Socket != "" {
		return nil, ErrHost
	}
	if err := c.ReadPassword(); err != nil {
		return nil, err
	}
	if err := c.validate(); err != nil {
		return nil, err
	}
	d, err := etcdclient.NewDialer(c.Options)
	if err == nil && c.found == nil {
		c.found, err = c.findServer(d)
	}
	if err == nil && c.found != nil {
		err = c.route(d)
	}
	if err != nil {
		return nil, err
	}
	c.prepared = d
	return d, nil
}

func (c *Client) validate() error {
	switch {
	case (c.CertFile == "") != (c.KeyFile == ""):
		return command.UsageError("--cert and --key must be given together")
	case c.withoutPassword():
		return command.UsageError("--user %s has no password: set ETCDCTL_PASSWORD, or give --password-file, --password or --user NAME:PASSWORD", c.User)
	case c.CommandTimeout < 0:
		return command.UsageError("--command-timeout must not be negative")
	case For(c.flags).Local():
		return nil
	}
	// A wrong endpoint beside a right one is like a server that is down.
	var wrong error
	for _, endpoint := range c.EndpointList() {
		if _, _, wrong = c.Target(endpoint); wrong == nil {
			return nil
		}
	}
	return command.UsageError("--endpoints: %v", wrong)
}

func (c *Client) withoutPassword() bool {
	return c.User != "" && c.Password == "" && !strings.Contains(c.User, ":")
}

// ReadPassword takes the password from its file, or asks for it. The file's variable counts only for a user who has no other password.
func (c *Client) ReadPassword() (err error) {
	switch named := c.passwordFile != "" && c.flags.Given("password-file"); {
	case named && c.flags.Given("password") && c.Password != "":
		return command.UsageError("--password and --password-file exclude each other")
	case named, c.passwordFile != "" && c.withoutPassword():
		c.Password = ""
		if c.User, err = WithPassword(c.User, c.passwordFile, ""); err != nil {
			return fmt.Errorf("--password-file: %w", err)
		}
	}
	return c.askPassword(os.Stdin, os.Stderr)
}

// askPassword prompts for a missing password if the input is a terminal. The prompt lets users keep the password off the command line,
// where it would be visible in the process list.
func (c *Client) askPassword(terminal *os.File, prompt io.Writer) error {
	if !c.withoutPassword() || !term.IsTerminal(int(terminal.Fd())) {
		return nil
	}
	fmt.Fprintf(prompt, "Password of %s: ", c.User)
	password, err := term.ReadPassword(int(terminal.Fd()))
	fmt.Fprintln(prompt)
	if err != nil {
		return fmt.Errorf("read the password of %s: %w", c.User, err)
	}
	c.Password = string(password)
	return nil
}

// WithPassword returns NAME:PASSWORD for a user given as NAME or NAME:PASSWORD.
// If the user is given as NAME, the password is read from the file. Without a file, the argument "password" is used.
func WithPassword(user, file, password string) (string, error) {
	name, inline, hasInline := strings.Cut(user, ":")
	switch {
	case user == "" && file == "":
		return "", nil
	case name == "":
		return "", errors.New("there is a password but no user name")
	case hasInline && file != "":
		return "", fmt.Errorf("user %s has two passwords: give only one", name)
	case hasInline:
		password = inline
	case file != "":
		text, err := human.ReadPassword(file)
		if err != nil {
			return "", err
		}
		password = text
	}
	if password == "" {
		return "", fmt.Errorf("user %s has no password", name)
	}
	return name + ":" + password, nil
}

// SurveyTimeout is how long a server has for its report. One that hangs must not hold up the others for long.
func (c *Client) SurveyTimeout() time.Duration {
	return cmp.Or(c.CommandTimeout, c.DialTimeout, etcdclient.Defaults().DialTimeout)
}

// Survey returns the options with which a collector asks all servers of the store.
func (c *Client) Survey() (top.Options, error) {
	dialer, err := c.Dialer()
	if err != nil {
		return top.Options{}, err
	}
	o, err := top.OptionsOf(dialer)
	if err != nil {
		return o, command.UsageError("--endpoints: %v", err)
	}
	o.Timeout, o.Flags = c.SurveyTimeout(), c.ConnectionFlags()
	return o, nil
}

// ConnectionFlags returns the flags of the command line that another command needs to reach the same store or host. It leaves out
// the password.
func (c *Client) ConnectionFlags() (words []string) {
	if c.Socket != "" {
		return []string{"--admin-socket=" + c.Socket}
	}
	if c.FoundLocal() {
		words = append(words, "--local")
	}
	for _, name := range slices.Concat(NetworkFlags, []string{"user", "password-file"}) {
		if c.flags.Given(name) {
			value := c.flags.Text(name)
			if name == "user" {
				value, _, _ = strings.Cut(value, ":")
			}
			words = append(words, "--"+name+"="+value)
		}
	}
	return words
}

// ForMigration returns the flags as package migrate takes them. The user lacks a password that was given apart.
func (c *Client) ForMigration() migrate.Client {
	o := c.Options
	o.Password = ""
	o.Plain = false // these commands have no --insecure-transport, so only a URL's scheme may turn TLS off
	return migrate.Client{Options: o}
}

// The code below leads a client to the server on its own machine.

// WaitingError is the error of Client.Dialer if the server on this machine has no client port.
type WaitingError struct{ Server *Server }

func (e WaitingError) Error() string {
	return fmt.Sprintf("%v does not serve: %s", e.Server, human.Escape(e.Server.Reason))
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
			"Fix the server's files, or give --cert and --key of a client together with --local", human.Escape(err.Error()))
	}
	return nil
}

// namesCaller reports whether the caller has said who it is. --local overrides a certificate in a variable, which is often meant for
// another server. Without --local that certificate counts, or a restricted user would become root unawares.
func (c *Client) namesCaller() bool {
	return c.User != "" || c.flags.Given("cert") || c.CertFile != "" && !For(c.flags).Local()
}

// borrowPassword logs in as root with the server's file, unless the caller has said who it is.
func (c *Client) borrowPassword(d *etcdclient.Dialer) {
	if c.found.RootPasswordFile == "" || c.namesCaller() {
		return
	}
	password, err := readFile(c.found.process, c.found.RootPasswordFile, human.ReadPassword)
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
