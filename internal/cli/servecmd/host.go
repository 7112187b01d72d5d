package servecmd

import (
	"context"
	"log/slog"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/host"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/server/config"
)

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
		return host.Open(ctx, opts, process.Host{Logger: logger, OwnsProcess: true})
	})
}
