// Package app replaces kine's package of the same name. It provides kine's command line.
package app

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"github.com/keelson-io/keelson/embed/kine/endpoint"
	"github.com/keelson-io/keelson/internal/kine"
	"github.com/keelson-io/keelson/server"
)

// Config parses kine's flags and the KINE_ environment variables. If a setting is invalid, endpoint.Listen returns the error later.
func Config(args []string) endpoint.Config { return kine.ParseConfig(args, os.Environ()) }

// App is the kine command. In kine, New returns a full cli.App. This type has only the methods that run the command.
type App struct{}

// New returns the command.
func New() *App { return new(App) }

// Run serves until SIGINT or SIGTERM. args begins with the program's name.
func (a *App) Run(args []string) error { return a.RunContext(context.Background(), args) }

// RunContext is like Run, but also stops when ctx ends.
func (a *App) RunContext(ctx context.Context, args []string) error {
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	p := kine.Program{Host: server.Environment{OwnsProcess: true}, Environ: os.Environ(), Stdout: os.Stdout, Stderr: os.Stderr}
	return p.Run(ctx, args[min(1, len(args)):])
}
