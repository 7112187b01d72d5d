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
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/drivers/datadir"
	kinetls "github.com/keelson-io/keelson/embed/kine/tls"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/kine"
	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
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
	instance  *server.Instance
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
	c.Logger = reason.PlainLogger(cmp.Or(c.Logger, slog.Default()).Handler())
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
	if err := server.ConfigureInstance(&o, address); err != nil {
		return nil, err
	}
	host := server.Environment{Logger: c.Logger}
	table, err := c.takeOver(ctx, &o, &host)
	if err != nil {
		return nil, err
	}
	if s.instance, err = kine.StartInPlace(ctx, table, o, host); err != nil {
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

// options validates c and converts it to server options. It makes Dir and --backup-to absolute, because the working directory may change later.
func (c *Config) options() (config.Options, error) {
	o, warnings, err := config.Parse(config.Input{Args: append(c.limitsOfKine(), c.Flags...)})
	t := c.TLS
	switch {
	case err != nil:
		return o, fmt.Errorf("read Flags: %w", err)
	case c.Memory == (c.Dir+c.Postgres != ""), c.Dir != "" && c.Postgres != "":
		return o, errors.New("set exactly one of Dir, Postgres and Memory")
	case o.DataDir+o.Datastore != "", !o.ClientTLS.Empty(), o.ClientTLS.AutoTLS, o.ListenClientURLs.String() != config.Default().ListenClientURLs.String():
		return o, errors.New("the store, the address and the certificate belong in the fields of Config, not in Flags")
	case t != TLS{} && (t.CertFile == "" || t.KeyFile == "" || t.CAFile == ""):
		return o, errors.New("TLS needs CertFile, KeyFile and CAFile")
	}
	if t.CertFile != "" { // detect a bad key pair now, before the takeover makes kine's table read-only
		_, err := tls.LoadX509KeyPair(t.CertFile, t.KeyFile)
		if err = cmp.Or(err, pemfile.Check(t.CertFile, t.KeyFile, t.CAFile, t.ClientCertFile)); err != nil {
			return o, fmt.Errorf("read CertFile and KeyFile, and the other files in TLS: %w", err)
		}
	}
	for _, w := range warnings {
		c.Logger.Warn(w.Text, "flag", w.Flag)
	}
	o.ClientTLS.CertFile, o.ClientTLS.KeyFile = t.CertFile, t.KeyFile
	if t.ClientCertFile != "" {
		o.ClientTLS.ClientCertAuth, o.ClientTLS.TrustedCAFile = true, t.CAFile
	}
	if dir := o.BackupDestination().Dir(); dir != "" {
		if o.BackupTo, err = filepath.Abs(dir); err != nil {
			return o, err
		}
	}
	switch {
	case c.Memory:
		o.Datastore, o.FromRevisionOne = config.DatastoreMemory, true
	case c.Postgres != "":
		if o.Datastore = c.Postgres; o.InMemory() {
			err = errors.New("the URL in Postgres must begin with postgres://")
		}
	default:
		c.Dir, err = filepath.Abs(c.Dir)
		o.DataDir = c.Dir
	}
	return o, err
}

// limitsOfKine returns the flags that keep kine's limits, if the store may have come from kine. A store in Postgres cannot be told from
// any other once kine's table is dropped, so it keeps its quota.
func (c *Config) limitsOfKine() (flags []string) {
	file := filepath.Join(c.Dir, "state.db")
	hasFile := c.Dir != "" && (exists(file) || exists(file+takeover.Suffix))
	if hasFile {
		flags = append(flags, "--quota-backend-bytes=-1")
	}
	if hasFile || c.Postgres != "" {
		flags = append(flags, fmt.Sprint("--max-request-bytes=", takeover.MaxRequestBytes))
	}
	return flags
}

const socketName = "keelson.sock"

// address returns the address to listen on. If the address is a socket in a temporary directory, cleanUp removes that directory.
func (c *Config) address() (address string, cleanUp func(), err error) {
	if c.Listen != "" {
		return c.Listen, func() {}, nil
	}
	// Put the socket in Dir if the path is short enough and has no special characters. Such characters would break a client's URL list.
	if path := filepath.Join(c.Dir, socketName); c.Dir != "" && len(path) <= server.MaxSocketPath && !strings.ContainsAny(path, "%?#, ") {
		return "unix://" + path, func() {}, nil
	}
	dir, err := os.MkdirTemp("", "keelson-")
	return "unix://" + filepath.Join(dir, socketName), func() { os.RemoveAll(dir) }, err
}

// takeOver takes over kine's data, if any, and sets the options to use the resulting store. It returns where kine's table is.
func (c *Config) takeOver(ctx context.Context, o *config.Options, host *server.Environment) (t takeover.Options, err error) {
	t = takeover.Options{IfThere: true, Logger: c.Logger}
	store := &o.DataDir
	file := filepath.Join(c.Dir, "state.db")
	switch own, taken := exists(datadir.Database.In(c.Dir)), exists(file+takeover.Suffix); {
	case c.Dir != "" && own && taken:
		return t, fmt.Errorf("%s has two stores, in member and in state.db%s: move one of them away", c.Dir, takeover.Suffix)
	case c.Dir != "" && (exists(file) || taken):
		t.File = file
		if t.FileOff, err = takeover.FileOff(os.Environ()); err != nil {
			return t, err
		}
	case c.Postgres != "" && o.DatastoreName == config.Default().DatastoreName:
		t.Postgres, store = datastore.SchemaOf(o, datastore.Tuning{}, nil).Driver(), &o.DatastoreName
	default:
		return t, nil
	}
	// Without this step, the takeover of an empty table would make an empty store, and nothing would be restored.
	chosen := *host
	chosen.Database.AnySearchPath = true // the takeover chooses the store by the search path
	if t.Restore, err = server.Restorer(*o, chosen); err != nil {
		return t, err
	}
	name, err := takeover.Run(ctx, t)
	if name == "" {
		t.File = "" // the file is not kine's, so it stays as it is
	} else {
		*store, *host = name, chosen
	}
	return t, err
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return !errors.Is(err, fs.ErrNotExist)
}
