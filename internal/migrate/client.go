package migrate

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/etcdclient"
)

// Client says how to reach a server. The endpoints of its options do not count, because the place has them.
type Client struct {
	etcdclient.Options
	// Dialer takes the place of the options. Only keelson migrate --local sets it.
	Dialer *etcdclient.Dialer
}

const kineAdvice = "give its database instead: kine+sqlite:PATH, kine+postgres://… or kine+mysql://…"

// dial connects to the first endpoint that answers. It does no load balancing: all calls must reach the same server.
func (c Client) dial(ctx context.Context, endpoints string) (*etcdclient.Conn, error) {
	return etcdclient.First(endpoints, func(endpoint string) (*etcdclient.Conn, error) { return c.dialOne(ctx, endpoint) })
}

func (c Client) dialOne(ctx context.Context, endpoint string) (*etcdclient.Conn, error) {
	if !strings.Contains(endpoint, "://") {
		return nil, noPlace("%q is not a URL", endpoint)
	}
	if c.Dialer != nil {
		return c.Dialer.Reach(ctx, endpoint)
	}
	o := c.Options
	_, secure, _ := o.Target(endpoint) // Open reports an error
	if !secure {
		o.CAFile, o.CertFile, o.KeyFile = "", "", "" // they may be meant for the other side
	}
	dialer, err := etcdclient.NewDialer(o)
	if err != nil {
		return nil, err
	}
	conn, err := dialer.Open(endpoint)
	if err != nil {
		return nil, err
	}
	err = dialer.Greet(ctx, endpoint, func(ctx context.Context) error { return handshake(ctx, conn, c.User) })
	said := etcdclient.PlainError(err)
	switch {
	case err == nil:
		return conn, nil
	case errors.As(err, new(*etcdclient.ConnectError)): // it names the cause
	case errors.Is(rpctypes.Error(err), rpctypes.ErrUserEmpty):
		said = fmt.Errorf("%w: authentication is enabled there: give --user NAME:PASSWORD, or --to-user for the target", said)
	case status.Code(err) == codes.Unavailable && secure && c.CertFile == "":
		said = fmt.Errorf("%w (give the CA of its certificate with --cacert and, if the server requires a client certificate, --cert and --key)", said)
	}
	return nil, errors.Join(said, conn.Close())
}

// handshake logs in as user. If user is empty, handshake only checks that the server answers.
func handshake(ctx context.Context, c *etcdclient.Conn, user string) error {
	if user == "" {
		_, err := pb.NewMaintenanceClient(c).Status(ctx, &pb.StatusRequest{})
		if code := status.Code(err); code == codes.Unimplemented || code == codes.PermissionDenied { // etcd may reserve Status for root
			return nil
		}
		return err
	}
	name, password, _ := strings.Cut(user, ":")
	return c.Login(ctx, name, password)
}

// download saves a server's snapshot at path.
func (m *migration) download(ctx context.Context, p Place, path string) (err error) {
	conn, err := etcdclient.First(p.Where, func(endpoint string) (*etcdclient.Conn, error) {
		m.reached = endpoint
		return m.Client.dialOne(ctx, endpoint)
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()
	out, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	progress := func(done, total int64) { m.Progress("reading (bytes)", done, total) }
	got, err := etcdclient.Save(ctx, conn, out, etcdclient.SaveOptions{LostQuorum: m.LostQuorum, Progress: progress})
	if s, ok := status.FromError(err); ok && got.Size == 0 && (s.Code() == codes.Unimplemented || s.Code() == codes.Unknown) {
		err = fmt.Errorf("%s (kine makes no snapshots: %s)", s.Message(), kineAdvice)
	}
	return errors.Join(err, out.Close())
}
