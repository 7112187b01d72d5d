package flaggroup

import (
	"errors"
	"slices"

	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/status/top"
)

// This file is for the commands that show either one store or a whole host.

// UsesSocket reports whether the command goes to this value of --admin-socket. The socket's variable counts only if nothing names a server.
func (c *Client) UsesSocket(socket string) (bool, error) {
	f := c.flags
	named := f.FirstGiven(slices.Concat(NetworkFlags, LoginFlags)...) != ""
	switch {
	case Local(f):
		return false, nil
	case !f.Given("admin-socket"):
		return socket != "" && !named && !f.InEnviron("endpoints"), nil
	case named:
		return false, command.UsageError("--admin-socket needs no endpoint, certificate or user: leave them out")
	case socket == "":
		return false, command.UsageError("--admin-socket must not be empty")
	}
	return true, nil
}

// MayBeAdministrator reports whether an error comes from a server without a store's services. An administrator's certificate
// leads to one.
func (c *Client) MayBeAdministrator(err error) bool {
	return err != nil && c.CertFile != "" && (errors.Is(err, top.ErrUnsupported) || rpctext.UnknownService(err))
}

// HostFlags returns the flags that another command needs to reach the same host.
func (c *Host) HostFlags() []string {
	if c.Socket != "" {
		return []string{"--admin-socket=" + c.Socket}
	}
	return c.ConnectionFlags()
}
