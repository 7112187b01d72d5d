package top

import (
	"cmp"
	"context"
	"errors"

	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
)

// OptionsOf returns the options with which a collector reaches the servers through d. It fails if an endpoint is invalid.
func OptionsOf(d *etcdclient.Dialer) (Options, error) {
	endpoints, allSecure := d.EndpointList(), true
	for _, endpoint := range endpoints {
		_, secure, err := d.Target(endpoint)
		if err != nil {
			return Options{}, err
		}
		allSecure = allSecure && secure
	}
	dial := func(ctx context.Context, endpoint string) (Conn, error) {
		if _, secure, _ := d.Target(endpoint); allSecure && !secure && d.User != "" {
			return nil, errors.New("it would get the password without TLS; add it to --endpoints to allow that")
		}
		conn, err := d.Reach(metadata.AppendToOutgoingContext(ctx, sizepb.MetadataKey, "1"), endpoint) // a learner then takes the login
		if err != nil {
			return nil, err
		}
		return conn, nil
	}
	return Options{Endpoints: endpoints, Dial: dial, Timeout: cmp.Or(d.CommandTimeout, d.DialTimeout, etcdclient.Defaults().DialTimeout)}, nil
}
