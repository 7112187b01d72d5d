package pg

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// BouncerOptions configure pgbouncer. The zero value selects the pool mode "transaction", with 5 connections.
type BouncerOptions struct {
	// PoolMode is session, transaction or statement. Empty means transaction.
	PoolMode string
	// PoolSize bounds the connections to each database. Zero means 5.
	PoolSize int
	// MaxPreparedStatements lets clients prepare statements in transaction mode. Zero disables this.
	// It must be zero for pgbouncer before 1.21, which does not know the setting and would refuse to start.
	MaxPreparedStatements int
	// Settings go into the [pgbouncer] section of the configuration, and override this package's defaults.
	Settings map[string]string
}

// Bouncer is a pgbouncer in front of all databases of a server.
// While the server is down, clients wait for query_wait_timeout, two minutes by default.
type Bouncer struct {
	server *Server
	dir    string
	port   int
	proc   *child.Process
}

// StartBouncer starts a pgbouncer, and returns when it accepts connections. The Postgres server may be down.
func StartBouncer(ctx context.Context, server *Server, opts BouncerOptions) (*Bouncer, error) {
	program, err := findProgram("pgbouncer")
	if err != nil {
		return nil, fmt.Errorf("pg: %w", err)
	}
	dir, err := server.workspace.newDir("bouncer")
	if err != nil {
		return nil, fmt.Errorf("pg: bouncer: %w", err)
	}
	b := &Bouncer{server: server, dir: dir}
	if err := b.startOnFreePort(ctx, program, opts); err != nil {
		return nil, errors.Join(fmt.Errorf("pg: bouncer: %w", err), b.Close())
	}
	return b, nil
}

// findProgram searches PATH and then /usr/sbin, where Debian installs the poolers.
func findProgram(program string) (string, error) {
	for _, name := range []string{program, "/usr/sbin/" + program} {
		if path, err := exec.LookPath(name); err == nil {
			return filepath.Abs(path)
		}
	}
	return "", fmt.Errorf("%s: %w", program, ErrNotInstalled)
}

// supportsPrepared reports whether pgbouncer has the setting max_prepared_statements, added in 1.21.
func supportsPrepared(program string) (bool, error) {
	out, err := exec.Command(program, "--version").Output() // prints, for example, "PgBouncer 1.18.0"
	if err != nil {
		return false, err
	}
	var major, minor int
	if _, err := fmt.Sscanf(string(out), "PgBouncer %d.%d", &major, &minor); err != nil {
		return false, fmt.Errorf("version of pgbouncer: %w", err)
	}
	return major > 1 || minor >= 21, nil
}

func (b *Bouncer) startOnFreePort(ctx context.Context, program string, opts BouncerOptions) error {
	var err error
	if b.port, err = ports.Free(); err != nil {
		return err
	}
	if err := b.configure(program, opts); err != nil {
		return err
	}
	return b.start(ctx, program)
}

func (b *Bouncer) configure(program string, opts BouncerOptions) error {
	settings := map[string]string{
		"listen_addr":               "127.0.0.1",
		"listen_port":               strconv.Itoa(b.port),
		"unix_socket_dir":           "",
		"auth_type":                 "scram-sha-256",
		"auth_file":                 b.path("users"),
		"pool_mode":                 "transaction",
		"default_pool_size":         "5",
		"max_client_conn":           "1000",
		"server_login_retry":        "1", // seconds before pgbouncer retries a failed server connection
		"ignore_startup_parameters": "extra_float_digits",
	}
	if opts.PoolMode != "" {
		settings["pool_mode"] = opts.PoolMode
	}
	if opts.PoolSize != 0 {
		settings["default_pool_size"] = strconv.Itoa(opts.PoolSize)
	}
	known, err := supportsPrepared(program)
	if err != nil {
		return err
	}
	if known || opts.MaxPreparedStatements != 0 {
		settings["max_prepared_statements"] = strconv.Itoa(opts.MaxPreparedStatements)
	}
	maps.Copy(settings, opts.Settings)
	var ini strings.Builder
	fmt.Fprintf(&ini, "[databases]\n* = host=127.0.0.1 port=%d\n[pgbouncer]\n", b.server.port)
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		fmt.Fprintf(&ini, "%s = %s\n", name, settings[name])
	}
	users := fmt.Sprintf("%q %q\n", Superuser, b.server.Password())
	w := b.server.workspace
	return errors.Join(w.writeFile(b.path("ini"), []byte(ini.String())), w.writeFile(b.path("users"), []byte(users)))
}

// start starts pgbouncer and waits until it listens. An open port is not enough proof, because another process may own the port.
// So pgbouncer's log must also say that it is up.
func (b *Bouncer) start(ctx context.Context, program string) error {
	ctx, cancel := context.WithTimeout(ctx, await.Limit)
	defer cancel()
	proc, err := child.Start(b.server.workspace.command(b.dir, program, b.path("ini")), child.Options{Log: b.path("log")})
	if err != nil {
		return err
	}
	b.proc = proc
	if err := proc.AwaitLog(ctx, "process up"); err != nil {
		return err
	}
	return proc.Await(ctx, "pgbouncer to listen", func(context.Context) error {
		conn, err := net.Dial("tcp", b.Address())
		if err != nil {
			return err
		}
		return conn.Close()
	})
}

func (b *Bouncer) path(name string) string { return filepath.Join(b.dir, "pgbouncer."+name) }

// Address returns the host and port that pgbouncer listens on.
func (b *Bouncer) Address() string { return ports.At(b.port) }

// LogTail returns the end of pgbouncer's log.
func (b *Bouncer) LogTail() string { return child.Tail(b.path("log")) }

// URL returns the URL that reaches a database through pgbouncer.
func (b *Bouncer) URL(database string) string {
	return clientURL(b.Address(), url.UserPassword(Superuser, b.server.Password()), database, url.Values{"sslmode": {"disable"}})
}

// Close kills pgbouncer, which disconnects its clients, and removes its directory.
func (b *Bouncer) Close() error {
	if b.proc != nil {
		b.proc.Kill()
	}
	if err := os.RemoveAll(b.dir); err != nil {
		return fmt.Errorf("pg: close: %w", err)
	}
	return nil
}
