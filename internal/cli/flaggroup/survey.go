package flaggroup

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/client/etcdclient"
	"github.com/keelson-io/keelson/internal/client/top"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
)

// This file is for the commands that ask all servers of a store.

// SurveyTimeout is how long a server has for its report. One that hangs must not hold up the others for long.
func (c *Client) SurveyTimeout() time.Duration {
	return cmp.Or(c.CommandTimeout, c.DialTimeout, etcdclient.Defaults().DialTimeout)
}

// Survey returns the options with which a collector reaches the servers.
func (c *Client) Survey() (top.Options, error) {
	o, err := c.Dialer()
	if err != nil {
		return top.Options{}, err
	}
	endpoints, allSecure := o.EndpointList(), true
	for _, endpoint := range endpoints {
		_, secure, err := o.Target(endpoint)
		if err != nil {
			return top.Options{}, command.UsageError("--endpoints: %v", err)
		}
		allSecure = allSecure && secure
	}
	dial := func(ctx context.Context, endpoint string) (top.Conn, error) {
		if _, secure, _ := o.Target(endpoint); allSecure && !secure && o.User != "" {
			return nil, errors.New("it would get the password without TLS; add it to --endpoints to allow that")
		}
		conn, err := o.Reach(metadata.AppendToOutgoingContext(ctx, sizepb.MetadataKey, "1"), endpoint) // a learner then takes the login
		if err != nil {
			return nil, err
		}
		return conn, nil
	}
	return top.Options{Endpoints: endpoints, Dial: dial, Timeout: c.SurveyTimeout(), Flags: c.ConnectionFlags()}, nil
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
