package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"

	"github.com/coreos/go-systemd/v22/journal"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/drivers"
	_ "github.com/keelson-io/keelson/embed/tracing" // for --enable-distributed-tracing
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/host"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
)

// Serve is "keelson serve".
var Serve = &command.Command{
	Name:    "serve",
	Brief:   "run with etcd's flags",
	Summary: "Run a server, which is also what keelson does if you give no command.",
	Examples: [2]string{
		"keelson serve --data-dir /var/lib/keelson",
		"keelson serve --data-dir /var/lib/keelson --backup-continuous 5s --backup-to /mnt/backups",
	},
	Usage: []string{"[flags]"},
	Details: `etcd's flags keep their meaning. Each flag has an environment variable: --data-dir is KEELSON_DATA_DIR. The flags that
etcd has also keep its variables, such as ETCD_DATA_DIR. The --experimental-* names of older etcd releases work too.`,
	Synonyms: []string{"start", "run"},
	Foreign:  &command.ForeignLine{Run: serve, Sections: serverFlags},
}

func serverFlags() (sections []*command.Section) {
	for _, g := range config.FlagGroups() {
		sections = append(sections, command.SectionOf(g.Title, g.Flags))
	}
	return sections
}

// serve runs the server with etcd's command line.
func serve(ctx context.Context, p *command.Program, args []string) error {
	in := config.Input{Args: args, Environ: p.Environ, Machine: p.Machine}
	return runServer(ctx, p, in, func(opts config.Options, logger *slog.Logger) (service, error) { return open(ctx, opts, logger) })
}

// endEarly handles an error of config.Load.
func endEarly(p *command.Program, warnings []config.Warning, err error) error {
	switch {
	case errors.Is(err, config.ErrVersion):
		return config.Version(p.Stdout, build())
	case errors.Is(err, config.ErrUsage):
		return command.AsUsage(err)
	}
	for _, w := range warnings { // one of them may explain the error
		if w.Flag != "name" {
			p.Warn(w.Flag, w.Text)
		}
	}
	return err
}

// service is an open server or host.
type service interface {
	Run(context.Context) error
	NotUploaded() error
	Close() error
}

// runServer loads the options, sets the log up, opens a server or a host, and runs it.
func runServer(ctx context.Context, p *command.Program, in config.Input, open func(config.Options, *slog.Logger) (service, error)) error {
	opts, warnings, err := config.Load(in)
	if err != nil {
		return endEarly(p, warnings, err)
	}
	logger, closeLog, err := newLogger(opts, logSinks{stdout: p.Stdout, stderr: p.Stderr, hasJournal: journal.Enabled, toJournal: journal.Send})
	if err != nil {
		return err
	}
	defer closeLog()
	LogGRPC(logger)
	needsName := !in.Host && !(opts.LogFormat == config.LogConsole && isAlone(&opts)) // hosts are told apart by their URLs
	for _, w := range warnings {
		if w.Flag != "name" || needsName {
			logger.Warn(w.Text, "flag", w.Flag)
		}
	}
	if opts.UnsafeNoFsync && !opts.InMemory() {
		logger.Warn("option has no effect: every write is durable before it is acknowledged, unless --sync relaxes it", "flag", "unsafe-no-fsync")
	}
	logger.Info("starting", "version", version(), "commit", commit(), "etcd_version", config.EtcdVersion(), "name", opts.Name, "data_dir", opts.DataDir)
	logSettings(logger, &opts)
	spareProcessor(p.Environ)
	defer machine.FollowMemoryLimit(logger)()
	if !opts.Pprof() {
		stopSampling() // without pprof, nothing reads the allocation samples
	}
	node, err := open(opts, logger)
	switch {
	case err != nil && ctx.Err() != nil && errors.Is(err, ctx.Err()):
		logger.Info("stopped before the server was ready")
		return nil
	case err != nil:
		logger.Error("cannot start", "error", err)
		return command.ErrReported
	}
	defer node.Close()
	if n, ok := node.(*runner); ok && hasReader(&opts) {
		defer welcomeWhenReady(p, &opts, n)()
	}
	if err = node.Run(ctx); ctx.Err() != nil && !errors.Is(err, drivers.ErrUnsynced) {
		err = nil // a requested stop fails only if it leaves writes behind
	}
	if err = errors.Join(err, node.NotUploaded()); err != nil {
		logger.Error("the server failed", "error", err)
		return command.ErrReported
	}
	logger.Info("stopped")
	return nil
}

// welcomeWhenReady prints the welcome once the server serves, unless stop is called first.
func welcomeWhenReady(p *command.Program, opts *config.Options, n *runner) (stop func()) {
	stopped := make(chan struct{})
	ready, urls := n.Store().Ready(), n.ClientURLs()
	var printing sync.WaitGroup
	printing.Go(func() {
		select {
		case <-ready:
			fmt.Fprint(p.Stderr, welcome(opts, urls, cmp.Or(p.Path, "keelson")))
		case <-stopped:
		}
	})
	return func() {
		close(stopped)
		printing.Wait()
	}
}

// open opens the server. If etcd wrote the data directory, that directory is converted first.
func open(ctx context.Context, opts config.Options, logger *slog.Logger) (*runner, error) {
	err := datastore.AwaitUnused(ctx, logger, "the data directory "+opts.DataDir, func() error {
		err := restore.Adopt(ctx, &opts, logger)
		if errors.Is(err, restore.ErrBusy) {
			return fmt.Errorf("%w (%w)", err, drivers.ErrLocked)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	first, err := server.Open(ctx, opts, server.Environment{Logger: logger, OwnsProcess: true})
	return &runner{first}, err
}

// runner is the service of "keelson serve".
type runner struct{ *server.Process }

// Run serves until ctx ends or serving fails. It replaces the Process whenever the server must begin again, as a removed member does.
func (s *runner) Run(ctx context.Context) error {
	for {
		next, err := s.Next(ctx, s.Process.Run(ctx))
		if next == nil {
			return err
		}
		s.Process = next
	}
}

func (s *runner) NotUploaded() error { return s.Backups().NotUploaded() }

// logSettings logs the effective settings in one line, as etcd does.
func logSettings(logger *slog.Logger, opts *config.Options) {
	if opts.ConfigFile != "" {
		logger.Info("loaded server configuration, other configuration command line flags and environment variables will be ignored if provided", "path", opts.ConfigFile)
	}
	var attrs []any
	for _, s := range opts.Settings() {
		attrs = append(attrs, slog.Any(s.Flag, s.Value))
	}
	level := slog.LevelInfo
	if opts.LogFormat == config.LogConsole { // the line would fill a terminal
		level = slog.LevelDebug
	}
	logger.Log(context.Background(), level, "starting an etcd server", attrs...)
}

// spareProcessor raises GOMAXPROCS by one, unless the environment sets it. A thread that waits for the disk blocks its processor (the
// runtime's P) until Go's scheduler takes the processor back. With two processors, this wastes half of the capacity.
// The spare processor raises throughput by 4 % when 100 clients create keys, and by 7 % for writes with 1,000 watchers.
func spareProcessor(environ []string) {
	if !slices.ContainsFunc(environ, func(e string) bool { return strings.HasPrefix(e, "GOMAXPROCS=") }) {
		runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + 1)
	}
}

// stopSampling turns the profile of the heap off. It writes a global, and a test runs several servers in one process.
var stopSampling = sync.OnceFunc(func() { runtime.MemProfileRate = 0 })

// Host is "keelson host".
var Host = &command.Command{
	Name:    "host",
	Brief:   "run many stores on a port",
	Summary: "Serve many stores on one port.",
	Examples: [2]string{
		"keelson host --listen-client-urls https://0.0.0.0:2379 --cert-file tls.crt --key-file tls.key",
		"keelson host --config-file /etc/keelson/host.yaml",
	},
	Usage: []string{
		"--data-dir DIR --listen-client-urls URLS --cert-file FILE --key-file FILE [flags]",
		"--datastore URL --listen-client-urls URLS --cert-file FILE --key-file FILE [flags]",
	},
	Details: `A host is one process that serves many stores. Each store behaves like a separate etcd cluster, and a client's
certificate determines which store the client reaches. With --data-dir, each store is a directory. With --datastore, each store is
a schema in Postgres, and several hosts can serve the same stores. Create stores with 'keelson store'.

A host accepts the flags of a server ('keelson serve --help'), and applies them to every store. It refuses to start with a flag
that it cannot support.`,
	Foreign: &command.ForeignLine{Run: serveHost, Sections: hostFlags},
}

func hostFlags() []*command.Section {
	return []*command.Section{{Title: "Flags for a host", Rows: []command.FlagHelp{
		{Syntax: "--trusted-ca-file FILE", Text: "the CAs for the clients that a store admits by --client-name"},
		{Syntax: "--admin-socket PATH", Text: "the socket for 'keelson store'; admin.sock in --data-dir if not given"},
		{Syntax: "--admin-ca-file FILE", Text: "the CAs for administrators, who may then use the client URLs"},
		{Syntax: "--idle-time DURATION", Text: "how long a store without connections stays loaded; 5m if not given"},
		{Syntax: "--datastore-connections N", Text: "maximum connections to Postgres, for all stores; 30 if not given"},
		{Syntax: "--listen-metrics-urls URLS", Text: "the host's /metrics, /livez and /readyz"},
	}}}
}

func serveHost(ctx context.Context, p *command.Program, args []string) error {
	in := config.Input{Args: args, Environ: p.Environ, Host: true}
	return runServer(ctx, p, in, func(opts config.Options, logger *slog.Logger) (service, error) {
		return host.Open(ctx, opts, server.Environment{Logger: logger, OwnsProcess: true})
	})
}

// Version is "keelson version".
var Version = &command.Command{
	Name:    "version",
	Brief:   "print the versions",
	Summary: "Print the version of Keelson, and the etcd version that it is compatible with.",
	Examples: [2]string{
		"keelson version",
		"keelson version -w json",
	},
	Usage:     []string{"[flags]"},
	MaxArgs:   command.AnyNumber,
	NewRunner: func() command.Runner { return new(versionCommand) },
}

type versionCommand struct{}

func (versionCommand) Define(f *command.Flags) { f.Output("one object") }

func (versionCommand) Run(_ context.Context, p *command.Program, _ []string) error {
	switch {
	case p.WantsJSON():
		return display.WriteJSON(p.Stdout, map[string]string{
			"keelson": version(), "etcd": config.EtcdVersion(), "commit": commit(), "go": runtime.Version(), "os": runtime.GOOS, "arch": runtime.GOARCH,
		})
	case strings.HasPrefix(p.Name, "etcd"): // a script for etcd may parse the first line
		return config.Version(p.Stdout, build())
	}
	return config.OwnVersion(p.Stdout, build())
}

func build() config.Build { return config.Build{Version: version(), Commit: commit()} }

// version returns Keelson's version, and marks a build with uncommitted changes as the Go tool does.
func version() string {
	if buildSetting("vcs.modified") == "true" {
		return release.Version() + "+dirty"
	}
	return release.Version()
}

// commit returns the commit that the binary was built from, if the Go tool recorded it.
func commit() string { return buildSetting("vcs.revision") }

func buildSetting(key string) string {
	info, _ := debug.ReadBuildInfo()
	if info == nil {
		return ""
	}
	for _, s := range info.Settings {
		if s.Key == key {
			return s.Value
		}
	}
	return ""
}
