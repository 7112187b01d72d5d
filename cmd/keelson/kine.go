package main

import (
	"context"
	"errors"
	"log/slog"
	"strings"

	"github.com/keelson-io/keelson/internal/kineserver"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/server"
)

// kine runs the server with kine's command line.
func (p *program) kine(ctx context.Context, args []string) error {
	err := kineserver.Program{
		Host:    process.Host{OwnsProcess: true, OpenBucket: server.BackupTarget},
		Environ: p.environ, Stdout: p.stdout, Stderr: p.stderr, Version: version(),
		Starting: func(logger *slog.Logger) {
			logGRPC(logger)
			spareProcessor(p.environ)
		},
	}.Run(ctx, args)
	if err == nil {
		return nil
	}
	// Wrong usage ends with the code 1, as in kine. So it is no errUsage, and program.end suggests nothing.
	var suggestion strings.Builder
	(&program{args: append([]string{"kine"}, args...), stderr: &suggestion}).suggest(ctx, "kine", err)
	if suggestion.Len() > 0 {
		return errors.Join(err, errors.New(strings.TrimSpace(suggestion.String())))
	}
	return err
}
