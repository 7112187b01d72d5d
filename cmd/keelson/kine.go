package main

import (
	"context"
	"log/slog"

	"github.com/keelson-io/keelson/internal/kine/kineserver"
	"github.com/keelson-io/keelson/server"
)

// kine runs the server with kine's command line.
func (p *program) kine(ctx context.Context, args []string) error {
	return kineserver.Program{
		Host:    server.Host{OwnsProcess: true, OpenBucket: server.BackupTarget},
		Environ: p.environ, Stdout: p.stdout, Stderr: p.stderr, Version: version(),
		Starting: func(logger *slog.Logger) {
			logGRPC(logger)
			spareProcessor(p.environ)
		},
	}.Run(ctx, args)
}
