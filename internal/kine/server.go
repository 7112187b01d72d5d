// Package kine runs Keelson with kine's configuration and command line. It follows kine 0.18.
//
// The packages under embed/kine and the command "keelson kine" are thin layers over this package.
package kine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/embed/kine/drivers"
	"github.com/keelson-io/keelson/embed/kine/drivers/generic"
	"github.com/keelson-io/keelson/embed/kine/tls"
	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/settings"
)

// DefaultSocket is where the server listens if Config.Listener is empty.
const DefaultSocket = "unix://kine.sock"

// Config has the fields of kine's endpoint.Config. Do not remove a field: package endpoint exports this type to other programs.
type Config struct {
	// Endpoint names the database. Default: SQLite in ./db/state.db.
	Endpoint string
	// Listener is host:port or unix://path.
	Listener string
	// ServerTLSConfig is for the listener, and BackendTLSConfig for the database.
	ServerTLSConfig, BackendTLSConfig tls.Config
	ConnectionPoolConfig              generic.ConnectionPoolConfig
	// PollInterval is how often the server looks for changes that Postgres did not announce.
	PollInterval time.Duration
	// NotifyInterval is the time between the progress notifications of a watch. Default: 5 seconds.
	NotifyInterval time.Duration
	// EmulatedETCDVersion is the version that Status reports.
	EmulatedETCDVersion string
	// CompactInterval is how long history is kept, plus or minus CompactIntervalJitter percent. 0 disables automatic compaction.
	CompactInterval       time.Duration
	CompactIntervalJitter int
	// CompactMinRetain is the minimum number of revisions that an automatic compaction keeps.
	CompactMinRetain int64
	// WaitGroup lets the caller wait until the server has stopped. Optional.
	WaitGroup *sync.WaitGroup
	// MetricsRegisterer is where the server registers its etcd metrics. Optional.
	MetricsRegisterer prometheus.Registerer
	// LogFormat is plain or json. Only the command uses it.
	LogFormat string
	// GRPCServer must be nil: Keelson needs its own codec and interceptors.
	GRPCServer *grpc.Server

	// These fields exist for compatibility with kine. They have no effect.
	CompactTimeout                  time.Duration
	CompactBatchSize, PollBatchSize int64
	PeerConfig                      drivers.PeerConfig
	S3Config                        drivers.S3Config
	DisableHealthKey                bool // Keelson never creates kine's key /registry/health

	// Logger gets the server's log. Default: slog.Default(). kine does not have this field.
	Logger *slog.Logger
	// Flags holds extra server flags, written as for the keelson command. kine does not have this field.
	Flags []string
	// OnFailure is called if the server stops although its context has not ended. It must not wait for WaitGroup.
	// If OnFailure is nil, such a failure panics, so that the program does not run on without a store. kine does not have this field.
	//
	// OnFailure is also called if Postgres has lost writes that the server has served. The error then wraps ErrDiverged of Keelson's
	// package drivers, and the server runs on and refuses all requests. A restarted server waits until an operator has decided.
	OnFailure func(error)

	parseErr error // set by ParseConfig, returned by Start
}

// Start takes over kine's data and starts a server. It returns once the server is ready for clients.
func Start(ctx context.Context, c Config, p Program) (*server.Instance, error) {
	table, err := c.table(p.Host.Logger)
	if err != nil {
		return nil, err
	}
	o, err := c.options(table, p)
	if err != nil {
		return nil, err
	}
	environ := p.Environ
	if environ == nil { // a program that imports kine's packages passes none
		environ = os.Environ()
	}
	if table.FileOff, err = takeover.FileOff(environ); err != nil {
		return nil, err
	}
	host := p.Host
	host.Version = c.EmulatedETCDVersion
	host.MinRevisions = max(c.CompactMinRetain, 0)
	host.Database = table.Postgres
	if table.Restore, err = server.Restorer(o, host); err != nil {
		return nil, err
	}
	switch {
	case table.File != "":
		o.DataDir, err = takeover.Run(ctx, table)
	case c.Shared():
		table.Postgres.PasswordFile = o.DatastorePasswordFile
		o.DatastoreName, err = takeover.Run(ctx, table)
	}
	if err != nil {
		return nil, err
	}
	o.RestoreIfEmpty = false // the takeover has done it
	s, err := StartInPlace(ctx, table, o, host)
	switch {
	case err == nil:
	case c.Shared():
		err = fmt.Errorf("%w (kine's table stays blocked: see keelson kine --help)", err)
	case table.File != "":
		err = takeover.ExplainStart(ctx, table, err)
	}
	return s, err
}

// defaultNotifyInterval is the default of --watch-progress-notify-interval.
const defaultNotifyInterval = 5 * time.Second

// options converts c to server options. It also validates them, so that a bad option fails before the takeover changes kine's database.
func (c Config) options(table takeover.Options, p Program) (config.Options, error) {
	in, warnings := c.input(p.Environ)
	o, more, err := config.Parse(in)
	for _, w := range append(warnings, more...) {
		cmp.Or(p.Host.Logger, slog.Default()).Warn(w.Text, "flag", w.Flag)
	}
	t := c.ServerTLSConfig
	switch {
	case err != nil || c.parseErr != nil:
		return o, cmp.Or(c.parseErr, err)
	case o.Datastore+o.DataDir != "" || o.DatastoreName != config.Default().DatastoreName:
		return o, errors.New("only --endpoint names the store: unset KEELSON_DATASTORE and KEELSON_DATASTORE_NAME, and their flags")
	case c.GRPCServer != nil:
		return o, errors.New("GRPCServer is not supported: leave it nil")
	case c.CompactIntervalJitter < 0 || c.CompactIntervalJitter > 100:
		return o, errors.New("--compact-interval-jitter must be between 0 and 100")
	case t.CertFile+t.KeyFile+t.TrustedCAFile != "" && (t.CertFile == "" || t.KeyFile == ""):
		return o, errors.New("TLS needs both --server-cert-file and --server-key-file") // kine would serve without TLS
	}
	if err := c.checkOverridden(o, p.Environ); err != nil {
		return o, err
	}
	if table.File == "" {
		o.Datastore = cmp.Or(table.Postgres.URL, config.DatastoreMemory)
	}
	o.ClientTLS.CertFile = t.CertFile
	o.ClientTLS.KeyFile = t.KeyFile
	o.ClientTLS.TrustedCAFile = t.TrustedCAFile
	o.ClientTLS.ClientCertAuth = t.TrustedCAFile != ""
	o.WatchProgressNotifyInterval = cmp.Or(max(c.NotifyInterval, 0), defaultNotifyInterval)
	if c.CompactInterval > 0 {
		factor := 1 + (2*rand.Float64()-1)*float64(c.CompactIntervalJitter)/100
		o.AutoCompactionMode = settings.CompactionPeriodic
		o.AutoCompactionRetention = time.Duration(factor * float64(c.CompactInterval)).String()
	}
	if t.CertFile != "" {
		if _, err := listen.NewTLS(listen.TLSOptions{CertFile: t.CertFile, KeyFile: t.KeyFile, TrustedCAFile: t.TrustedCAFile, Log: p.Host.Logger}); err != nil {
			return o, fmt.Errorf("read the files for --server-cert-file, --server-key-file and --trusted-ca-file: %w", err)
		}
	}
	err = server.ConfigureInstance(&o, cmp.Or(c.Listener, DefaultSocket))
	return o, err
}

// decidedByKine maps the variables of the server that have no effect here to what replaces them.
var decidedByKine = map[string]string{
	"KEELSON_DATA_DIR":                       "--endpoint",
	"KEELSON_WAL_DIR":                        "--endpoint",
	"KEELSON_ADVERTISE_CLIENT_URLS":          "--listen-address",
	"KEELSON_LOG_LEVEL":                      "--debug",
	"KEELSON_LOG_FORMAT":                     "--log-format",
	"KEELSON_LOG_OUTPUTS":                    "standard error",
	"KEELSON_WATCH_PROGRESS_NOTIFY_INTERVAL": "--watch-progress-notify-interval",
}

// input returns the server's flags and variables. Like kine, it has no quota and no JSON API by default, and ignores the ETCD_ variables.
func (c Config) input(environ []string) (in config.Input, warnings []config.Warning) {
	set := map[string]bool{}
	for _, entry := range environ {
		switch name, value, _ := strings.Cut(entry, "="); {
		case strings.HasPrefix(strings.ToUpper(name), "ETCD_"), name == takeover.FileVariable:
		case decidedByKine[name] != "":
			warnings = append(warnings, config.Warning{Flag: name, Text: "ignored: keelson kine uses " + decidedByKine[name]})
		default:
			set[name] = value != ""
			in.Environ = append(in.Environ, entry)
		}
	}
	for name, value := range map[string]any{"name": "kine", "quota-backend-bytes": -1, "max-request-bytes": takeover.MaxRequestBytes, "enable-grpc-gateway": false} {
		if !set[config.Variables(name)[0]] {
			in.Args = append(in.Args, fmt.Sprint("--", name, "=", value))
		}
	}
	in.Args = append(in.Args, c.Flags...)
	return in, warnings
}

// checkOverridden returns an error if kine's configuration would cancel one of the server's options that keep clients out.
func (c Config) checkOverridden(o config.Options, environ []string) error {
	inEnviron := func(name string) bool {
		return slices.ContainsFunc(environ, func(entry string) bool { return strings.HasPrefix(entry, name+"=") && entry != name+"=" })
	}
	ours, kines := o.ClientTLS, c.ServerTLSConfig
	for _, option := range []struct {
		cancelled     bool
		name, instead string
	}{
		{inEnviron("KEELSON_CONFIG_FILE"), "config-file", "flags"},
		{inEnviron("KEELSON_LISTEN_CLIENT_URLS") && c.Listener == everyAddress, "listen-client-urls", "--listen-address"},
		{ours.TrustedCAFile != "" && ours.TrustedCAFile != kines.TrustedCAFile, "trusted-ca-file", "--trusted-ca-file"},
		{ours.ClientCertAuth && kines.TrustedCAFile == "", "client-cert-auth", "--trusted-ca-file"},
		{ours.CertFile != "" && ours.CertFile != kines.CertFile, "cert-file", "--server-cert-file"},
		{ours.AutoTLS && kines.CertFile == "", "auto-tls", "--server-cert-file"},
	} {
		if option.cancelled {
			return fmt.Errorf("%s, and its flag, cannot take effect here: give kine's %s instead", config.Variables(option.name)[0], option.instead)
		}
	}
	return nil
}
