package flaggroup

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/status/top"
)

// This file is for the commands that ask all servers of a store.

// SurveyTimeout is how long a server has for its report. One that hangs must not hold up the others for long.
func (c *Client) SurveyTimeout() time.Duration {
	return cmp.Or(c.CommandTimeout, c.DialTimeout, etcdclient.Defaults().DialTimeout)
}

// Survey returns the options with which a collector reaches the servers.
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

// ConnectionFlags returns the flags of the command line that another command needs to reach the same store. It leaves out the password.
func (c *Client) ConnectionFlags() (words []string) {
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
