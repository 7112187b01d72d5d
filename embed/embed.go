// Package embed runs a Keelson server inside another Go program.
//
//	srv, err := embed.Start(ctx, embed.Config{Dir: "/var/lib/mydistro/db"})
//	if err != nil {
//		return err
//	}
//	defer srv.Close()
//	client, err := clientv3.New(srv.ClientConfig())
//
// The server listens on one address. The server does not touch GOMAXPROCS, signals, flags or the garbage collector.
// It reads no ETCD_ or KEELSON_ environment variables, except KEELSON_KINE_FILE. Its page /debug/vars shows the program's expvar
// variables to every client, but not the program's command line. A process may run any number of servers.
//
// The package requires Linux and cgo. docs/advanced/embed.md has the limits of an embedded server.
//
// Later versions keep every exported name and its meaning. They may add fields, so use keyed struct literals.
// The packages under embed/kine replace kine's packages of the same names.
package embed

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"

	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"

	kinetls "github.com/keelson-io/keelson/embed/kine/tls"
	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/internal/move/kine/inplace"
	"github.com/keelson-io/keelson/internal/node/instance"
	"github.com/keelson-io/keelson/internal/node/process"
)

// Config describes a server. Exactly one of Dir, Postgres and Memory must be set.
type Config struct {
	// Dir is the data directory, which Start creates if needed. If Dir contains kine's state.db, the server takes over kine's data.
	// It then keeps its own data in the subdirectory state.db.keelson, and a copy in state.db.
	Dir string
	// Postgres is a database URL. Several servers may share the database. If it has kine's table, the server takes over kine's data.
	// To ignore that table, put --datastore-name=OTHER_SCHEMA into Flags.
	Postgres string
	// Memory keeps all data in memory. The data are lost when the server stops.
	Memory bool

	// Listen is host:port or unix://path. With port 0 the system chooses a port.
	// Default: a unix socket that only this user can open, in Dir or in a temporary directory.
	Listen string
	// TLS configures TLS for the Listen address. Default: no TLS.
	TLS TLS
	// Logger gets the server's log. Default: slog.Default().
	Logger *slog.Logger
	// Metrics is an optional registry. The server's metrics stay registered there until the server stops.
	// If several servers share a registry, give each server its own labels with prometheus.WrapRegistererWith.
	Metrics prometheus.Registerer
	// Flags are further flags of the keelson command, such as "--quota-backend-bytes=8000000000".
	// Set the store, the address and the logging in the fields above, not here. Start refuses flags for a cluster or a standby.
	// Backups in a bucket need an import of package embed/s3, and tracing needs one of package embed/tracing.
	Flags []string
}

// TLS holds the paths of PEM files.
type TLS struct {
	// CertFile and KeyFile are the server's key pair. The certificate must name the server's IP address, or its socket's file name.
	CertFile, KeyFile string
	// CAFile holds the CA that signed the server and client certificates.
	CAFile string
	// ClientCertFile and ClientKeyFile are the key pair that Server.ClientConfig uses. If they are set, the server requires every client
	// to have a certificate signed by the CA in CAFile.
	ClientCertFile, ClientKeyFile string
}

// Server is a running server. Its methods are safe for concurrent use.
type Server struct {
	instance  *instance.Instance
	clientTLS *tls.Config
}

// Start starts a server, and returns once the server is ready for clients. The server runs until ctx ends or Close is called.
// If another server uses the directory or the address, Start waits up to 30 seconds for the other server to stop.
// With --restore-if-empty, a server without data waits until it can read its backups.
func Start(ctx context.Context, c Config) (*Server, error) {
	s, err := start(ctx, c)
	if err != nil {
		return nil, fmt.Errorf("start keelson: %w", err)
	}
	return s, nil
}

func start(ctx context.Context, c Config) (_ *Server, err error) {
	c.Logger = rpctext.Logger(cmp.Or(c.Logger, slog.Default()).Handler())
	o, err := c.options()
	if err != nil {
		return nil, err
	}
	s := new(Server)
	s.clientTLS, err = kinetls.Config{CAFile: c.TLS.CAFile, CertFile: c.TLS.ClientCertFile, KeyFile: c.TLS.ClientKeyFile}.ClientConfig()
	if err != nil {
		return nil, err
	}
	address, cleanUp, err := c.address()
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			cleanUp()
		}
	}()
	if err := instance.Configure(&o, address); err != nil {
		return nil, err
	}
	host := process.Host{Logger: c.Logger}
	table, err := c.takeOver(ctx, &o, &host)
	if err != nil {
		return nil, err
	}
	if s.instance, err = inplace.Start(ctx, table, o, host); err != nil {
		return nil, err
	}
	s.instance.AtStop(cleanUp)
	if err := s.instance.Register(c.Metrics); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// ClientConfig returns the configuration for a client. Its Endpoints also suit kube-apiserver's --etcd-servers.
func (s *Server) ClientConfig() clientv3.Config {
	return clientv3.Config{Endpoints: s.instance.ClientURLs(), TLS: s.clientTLS.Clone()}
}

// Done returns a channel that is closed when the server has stopped. If the server has failed, Close returns the reason.
func (s *Server) Done() <-chan struct{} { return s.instance.Done() }

// Close stops the server within two seconds. With a continuous backup it also waits up to ten seconds for the last upload, and
// returns an error if that fails. It is safe to call Close more than once.
// If the disk or the database hangs, the error wraps context.DeadlineExceeded. Use Done to wait until the store has closed.
func (s *Server) Close() error { return s.instance.Close() }
