package etcdclient

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// Conn is a connection to one server. After Login, every call carries the user's token.
type Conn struct {
	*grpc.ClientConn
	token userToken
}

// New returns a connection to a gRPC target. It does not connect until the first RPC. A nil config disables TLS.
func New(target string, config *tls.Config, opts ...grpc.DialOption) (*Conn, error) {
	return newConn(target, credentialsOf(config), opts)
}

func credentialsOf(config *tls.Config) credentials.TransportCredentials {
	if config == nil {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(config)
}

func newConn(target string, creds credentials.TransportCredentials, opts []grpc.DialOption) (*Conn, error) {
	c := new(Conn)
	cc, err := grpc.NewClient(target, append(opts, grpc.WithTransportCredentials(creds), grpc.WithPerRPCCredentials(&c.token),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))...)
	if err != nil {
		return nil, err
	}
	c.ClientConn = cc
	return c, nil
}

// First dials the comma-separated endpoints in order, and returns the first connection that succeeds. If all fail, it returns all errors.
func First(endpoints string, dial func(endpoint string) (*Conn, error)) (*Conn, error) {
	var errs []error
	for endpoint := range strings.SplitSeq(endpoints, ",") {
		c, err := dial(strings.TrimSpace(endpoint))
		if err == nil {
			return c, nil
		}
		errs = append(errs, fmt.Errorf("%s: %w", endpoint, err))
	}
	return nil, errors.Join(errs...)
}

// Login authenticates a user. It also succeeds if authentication is disabled, so a leftover ETCDCTL_USER does no harm.
func (c *Conn) Login(ctx context.Context, name, password string) error {
	resp, err := pb.NewAuthClient(c).Authenticate(ctx, &pb.AuthenticateRequest{Name: name, Password: password})
	if errors.Is(rpctypes.Error(err), rpctypes.ErrAuthNotEnabled) {
		return nil
	}
	c.token.text = resp.GetToken()
	return err
}

// LoggedIn reports whether Login has received a token.
func (c *Conn) LoggedIn() bool { return c.token.text != "" }

// userToken adds the token to each call. As in etcdctl, the token is sent even without TLS.
type userToken struct{ text string }

func (t *userToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if t.text == "" {
		return nil, nil
	}
	return map[string]string{"token": t.text}, nil
}

func (t *userToken) RequireTransportSecurity() bool { return false }
