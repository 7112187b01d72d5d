package flaggroup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/term"

	"github.com/keelson-io/keelson/internal/base/passwordfile"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/etcdclient"
)

// Client holds etcdctl's flags for a connection. All commands that call a server have them.
type Client struct {
	// CommandTimeout may be given a default before the flags are defined.
	etcdclient.Options
	// Bulk is for a command that moves a whole store. It does not read ETCDCTL_COMMAND_TIMEOUT, which is meant for single requests.
	Bulk bool
	// UsualTimeout describes what the command does without --command-timeout, if that is neither a duration nor no limit.
	UsualTimeout string
	// FindsLocal makes the command act as with --local, if no endpoint is given and the default one does not serve it.
	FindsLocal bool
	// Instead is the flag to give if --local finds no server. The zero value is --endpoints.
	Instead local.Alternative

	flags        *command.Flags
	passwordFile string
	prepared     *etcdclient.Dialer
	found        *local.Server // the server on this machine that the client goes to, or nil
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
		f.Client("--endpoints URL[,URL…]", "the servers; the first that responds is used. "+c.Endpoints+" if not given", &c.Endpoints)
		f.Client("--insecure-transport=false", "use TLS even without a certificate or https://", &c.Plain)
		c.defineAccess(f)
	})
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

// Dialer checks the parsed flags, and reads their files. It does that once, because a file may be a pipe.
func (c *Client) Dialer() (_ *etcdclient.Dialer, err error) {
	if c.prepared != nil {
		return c.prepared, nil
	}
	if err := c.ReadPassword(); err != nil {
		return nil, err
	}
	if err := c.validate(); err != nil {
		return nil, err
	}
	dialer, err := etcdclient.NewDialer(c.Options)
	if err == nil {
		err = c.findLocal(dialer)
	}
	if err == nil {
		c.prepared = dialer
	}
	return dialer, err
}

func (c *Client) validate() error {
	switch {
	case (c.CertFile == "") != (c.KeyFile == ""):
		return command.UsageError("--cert and --key must be given together")
	case c.withoutPassword():
		return command.UsageError("--user %s has no password: set ETCDCTL_PASSWORD, or give --password-file, --password or --user NAME:PASSWORD", c.User)
	case c.CommandTimeout < 0:
		return command.UsageError("--command-timeout must not be negative")
	case Local(c.flags):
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
		text, err := passwordfile.Read(file)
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
