package pg

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// Options configure a server. The zero value selects a fast server for functional tests.
type Options struct {
	// Settings go into postgresql.conf, and override this package's defaults.
	Settings map[string]string
	// Durable keeps fsync on, which is Postgres's own default. Otherwise fsync is off: a commit then survives Server.Kill, but not a crash
	// of the machine. Only benchmarks and tests of disk failures need this option.
	Durable bool
	// TLS makes the server also accept TLS connections. Clients use the password, or TLSUser's certificate. See TLSURL.
	TLS bool
}

// ExcuseFsync is the setting by which Keelson knows Neon, where fsync = off is safe. A server that is not Durable has it, so that its
// stores count as well. Set it to "" for a server that Keelson takes for unsafe.
const ExcuseFsync = "neon.timeline_id"

// Server is one PostgreSQL server. It keeps its data, its port and its URLs when it is stopped and started.
type Server struct {
	workspace *workspace
	opts      Options
	dir       string
	port      int
	proc      *child.Process // the latest process; nil before the first start
}

// Start starts a server with an empty database called postgres, and returns when the server accepts connections.
func Start(ctx context.Context, opts Options) (*Server, error) {
	w, err := openWorkspace()
	if err != nil {
		return nil, fmt.Errorf("pg: %w", err)
	}
	s, err := newServer(w, opts)
	if err != nil {
		return nil, fmt.Errorf("pg: %w", err)
	}
	if err := s.create(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("pg: %w", err), s.Close())
	}
	return s, nil
}

func newServer(w *workspace, opts Options) (*Server, error) {
	dir, err := w.newDir("server")
	if err != nil {
		return nil, err
	}
	opts.Settings = maps.Clone(opts.Settings)
	return &Server{workspace: w, opts: opts, dir: dir}, nil
}

func (s *Server) create(ctx context.Context) error {
	if _, err := run(ctx, s.workspace.command(s.dir, "/bin/cp", "-R", s.workspace.template(), s.data())); err != nil {
		return err
	}
	if err := s.configure(); err != nil {
		return err
	}
	if s.opts.Durable { // sync the copied data directory now, so that the kernel's writeback does not disturb a benchmark
		if _, err := run(ctx, s.workspace.command(s.dir, "initdb", "--sync-only", "--pgdata="+s.data())); err != nil {
			return err
		}
	}
	if err := s.startOnFreePort(ctx); err != nil {
		return err
	}
	if s.opts.TLS {
		_, err := s.Query(ctx, "CREATE ROLE "+TLSUser+" SUPERUSER LOGIN")
		return err
	}
	return nil
}

// configure writes pg_hba.conf and appends to postgresql.conf, where later lines override earlier ones.
func (s *Server) configure() error {
	var conf, access strings.Builder
	setting := func(name, value string) { fmt.Fprintf(&conf, "%s = %s\n", name, quote(value)) }
	setting("log_line_prefix", "%m [%p] %q%u@%d ")
	setting("max_connections", "100")
	if !s.opts.Durable {
		setting("fsync", "off")
		setting(ExcuseFsync, "test")
	}
	if s.opts.TLS {
		setting("ssl", "on")
		setting("ssl_ca_file", s.workspace.tls.CA)
		setting("ssl_cert_file", s.workspace.tls.serverCert)
		setting("ssl_key_file", s.workspace.tls.serverKey)
		fmt.Fprintf(&access, "hostssl all %s 127.0.0.1/32 cert\n", TLSUser)
		fmt.Fprintf(&access, "hostnossl all %s 127.0.0.1/32 reject\n", TLSUser)
	}
	for _, name := range slices.Sorted(maps.Keys(s.opts.Settings)) {
		setting(name, s.opts.Settings[name])
	}
	for _, kind := range []string{"local all all", "host all all 127.0.0.1/32", "host replication all 127.0.0.1/32"} {
		fmt.Fprintf(&access, "%s scram-sha-256\n", kind)
	}
	path := filepath.Join(s.data(), "postgresql.conf")
	old, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	return errors.Join(
		s.workspace.writeFile(path, append(old, "\n"+conf.String()...)),
		s.workspace.writeFile(filepath.Join(s.data(), "pg_hba.conf"), []byte(access.String())))
}

// startOnFreePort starts the server on a new port. Only the first start uses this method.
func (s *Server) startOnFreePort(ctx context.Context) error {
	var err error
	if s.port, err = ports.Free(); err != nil {
		return err
	}
	return s.start(ctx)
}

// start starts the server and waits until it accepts connections.
// A standby copies postgresql.conf, but needs its own listen addresses. So the addresses go on the command line, not into that file.
func (s *Server) start(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, await.Limit)
	defer cancel()
	cmd := s.workspace.command(s.data(), "postgres", "-D", s.data(), "-p", strconv.Itoa(s.port),
		"-c", "listen_addresses=127.0.0.1", "-c", "unix_socket_directories="+s.socketDir(), "-c", "cluster_name="+s.Name())
	proc, err := child.Start(cmd, child.Options{Log: s.logPath()})
	if err != nil {
		return err
	}
	s.proc = proc
	if err := proc.Await(ctx, "Postgres to accept connections", s.ready); err != nil {
		return errors.Join(err, s.Kill())
	}
	return nil
}

// ready returns nil if the server accepts connections. Like pg_ctl, this method reads the last line of the lock file.
func (s *Server) ready(context.Context) error {
	b, err := os.ReadFile(s.lockFile())
	if err != nil {
		return err
	}
	lines := strings.Split(strings.TrimSpace(string(b)), "\n")
	if len(lines) < 8 || lines[0] != strconv.Itoa(s.proc.Pid()) {
		return errors.New("the lock file has no status of this process")
	}
	if status := strings.TrimSpace(lines[7]); status != "ready" && status != "standby" {
		return fmt.Errorf("its status is %q", status)
	}
	return nil
}

func (s *Server) data() string     { return filepath.Join(s.dir, "data") }
func (s *Server) logPath() string  { return filepath.Join(s.dir, "server.log") }
func (s *Server) lockFile() string { return filepath.Join(s.data(), "postmaster.pid") }

// Name returns the server's cluster_name. A standby also replicates under this name.
func (s *Server) Name() string { return filepath.Base(s.dir) }

// DataDir returns the server's data directory.
func (s *Server) DataDir() string { return s.data() }

// Address returns the host and port that the server listens on.
func (s *Server) Address() string { return ports.At(s.port) }

// Password returns the password of Superuser.
func (s *Server) Password() string { return s.workspace.password }

// LogTail returns the end of the server's log.
func (s *Server) LogTail() string { return child.Tail(s.logPath()) }

// URL returns a URL that connects to a database as Superuser, with the password, over TCP without TLS.
func (s *Server) URL(database string) string {
	return clientURL(s.Address(), url.UserPassword(Superuser, s.Password()), database, url.Values{"sslmode": {"disable"}})
}

func clientURL(address string, user *url.Userinfo, database string, query url.Values) string {
	encoded := strings.ReplaceAll(query.Encode(), "+", "%20") // libpq does not decode + as a space
	u := url.URL{Scheme: "postgres", User: user, Host: address, Path: "/" + database, RawQuery: encoded}
	return u.String()
}

// SocketURL is like URL, but uses the server's Unix socket.
func (s *Server) SocketURL(database string) string {
	query := url.Values{"host": {s.socketDir()}, "port": {strconv.Itoa(s.port)}}
	return clientURL("", url.UserPassword(Superuser, s.Password()), database, query)
}

// socketDir returns the directory of the Unix socket. If the path would be too long, the result is "", which disables the socket.
func (s *Server) socketDir() string {
	const longest, name = 107, "/.s.PGSQL.12345.lock"
	if len(s.dir)+len(name) > longest {
		return ""
	}
	return s.dir
}

// Running reports whether the server's process is alive. A paused server counts as running.
func (s *Server) Running() bool { return s.proc.Running() }

// Restart stops the server if needed, starts it on the same data and port, and waits until the server accepts connections.
func (s *Server) Restart(ctx context.Context) error {
	if err := s.Stop(ctx); err != nil {
		return err
	}
	// Remove the stale lock file. If another process has reused the file's PID, Postgres could refuse to start.
	if err := os.Remove(s.lockFile()); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("pg: restart: %w", err)
	}
	if err := s.start(ctx); err != nil {
		return fmt.Errorf("pg: restart: %w", err)
	}
	return nil
}

// Stop shuts the server down cleanly, as a service manager does: the server disconnects clients and writes a checkpoint.
// If ctx ends first, Stop kills the server and returns an error.
func (s *Server) Stop(ctx context.Context) error {
	if !s.proc.Running() {
		return nil
	}
	s.signalAll(syscall.SIGCONT)
	_ = s.proc.Signal(syscall.SIGINT) // an error means that the process has exited
	ctx, cancel := context.WithTimeout(ctx, await.Limit)
	defer cancel()
	select {
	case <-s.proc.Exited():
		return nil
	case <-ctx.Done():
		return errors.Join(fmt.Errorf("pg: the server did not stop: %w", ctx.Err()), s.Kill())
	}
}

// Kill ends all processes of the server at once, by SIGKILL, and returns when they are gone.
func (s *Server) Kill() error {
	if s.proc == nil {
		return nil
	}
	_ = s.proc.Signal(syscall.SIGSTOP) // suspend the postmaster first, so that it cannot notice and replace its killed children
	s.signalAll(syscall.SIGKILL)
	s.proc.Kill()
	// Poll, because only a process's parent can call wait(2) on it. The postmaster is dead, so its children now belong to init.
	ctx, cancel := context.WithTimeout(context.Background(), await.Limit)
	defer cancel()
	return await.Poll(ctx, "the killed processes of Postgres to end", func(context.Context) error {
		if left := s.signalAll(syscall.SIGKILL); left > 0 {
			return fmt.Errorf("%d are left", left)
		}
		return nil
	})
}

// signalAll sends sig to all processes of the server and returns how many it found.
func (s *Server) signalAll(sig syscall.Signal) int {
	pids := workingIn(s.data())
	for _, pid := range pids {
		_ = syscall.Kill(pid, sig) // an error means that the process has exited
	}
	return len(pids)
}

// Close kills the server and removes its directory.
func (s *Server) Close() error {
	if err := s.Kill(); err != nil {
		return err
	}
	if err := os.RemoveAll(s.dir); err != nil {
		return fmt.Errorf("pg: close: %w", err)
	}
	return nil
}

// quote returns s as a string literal for postgresql.conf or SQL.
func quote(s string) string { return "'" + strings.ReplaceAll(s, "'", "''") + "'" }
