package cli

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	_ "github.com/keelson-io/keelson/internal/backup/destination/s3" // registers the scheme
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/memlimit"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/installed"
	"github.com/keelson-io/keelson/internal/cli/servecmd"
	"github.com/keelson-io/keelson/server/config"
)

// Main runs the command line of this process, and exits.
func Main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	// After the first signal, restore the default handling. A second signal then kills the process.
	// This helps if the shutdown is stuck waiting for the disk.
	context.AfterFunc(ctx, stop)
	args := os.Args[1:]
	if filepath.Base(os.Args[0]) == "kine" {
		args = append([]string{"kine"}, args...)
	}
	os.Args = config.ShownArguments(os.Args)
	p := &command.Program{Name: filepath.Base(os.Args[0]), Args: args, Environ: os.Environ(), Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr}
	p.Path = os.Args[0]
	p.Proc = "/proc"
	p.Root = "/"
	p.Systemctl = installed.Systemctl
	p.Journalctl = installed.Journalctl
	if c, _ := lookup(args); !isServer(c, args) { // a server does this when it has a log
		memlimit.Follow(slog.New(slog.DiscardHandler))
	}
	memlimit.Pace()
	code := Run(ctx, p)
	stop()
	os.Exit(code)
}

// Run runs the command that the arguments name, or else the server. It returns the exit code: 0 for success, 1 for a failure, and 2 for
// wrong usage.
func Run(ctx context.Context, p *command.Program) int {
	args := p.Args
	c, rest := lookup(args)
	var err error
	switch {
	case c != nil && c.NewRunner == nil && c.Foreign == nil:
		err = refuseGroup(p, c, rest)
	case isServer(c, args):
		err = cmp.Or(c, servecmd.Serve).Run(ctx, p, rest)
	case c != nil:
		err = runCommand(ctx, p, c, rest)
	default:
		err = command.UsageError("there is no command %q", args[0])
	}
	if errors.Is(err, flag.ErrHelp) {
		err = writeHelp(p.Stdout, c)
	}
	if err == nil {
		return 0
	}
	usage := command.IsUsage(err) || errors.As(err, new(source.MismatchError))
	if !errors.Is(err, command.ErrReported) {
		p.Failed()
		printError(p, c, source.Explain(err))
		if usage {
			printUsageHint(p, c, rest, err)
		}
	}
	if usage && p.Name != "kine" { // kine itself exits with 1
		return 2
	}
	return 1
}

// isServer reports whether a command line starts a server. c is its command, or nil.
func isServer(c *command.Command, args []string) bool {
	if c == nil {
		return len(args) == 0 || strings.HasPrefix(args[0], "-")
	}
	return c == servecmd.Serve || c == servecmd.Kine || c == servecmd.Host
}

// runCommand runs a command that is not a server. A file that root creates in it gets the owner of its directory, because the
// server's user could not open a file of root.
func runCommand(ctx context.Context, p *command.Program, c *command.Command, args []string) error {
	end := owner.BeginCommand()
	defer func() {
		if warning := end(); warning != "" {
			p.Warn(c.Name, printable.Escape(warning))
		}
	}()
	return c.Run(ctx, p, args)
}

// refuseGroup is called when no valid word follows a command that only holds others.
func refuseGroup(p *command.Program, c *command.Command, args []string) error {
	switch {
	case len(args) == 0:
		return cmp.Or(writeHelp(p.Stdout, c), command.AsUsage(command.ErrReported))
	case slices.Contains([]string{"help", "-h", "-help", "--help"}, args[0]):
		return flag.ErrHelp
	}
	return command.UsageError("unknown command 'keelson %s %s'", c.Name, printable.Name(args[0]))
}

// inWords replaces Go's texts for an ended context. gRPC passes them on only as text.
var inWords = strings.NewReplacer(context.DeadlineExceeded.Error(), "no response in time", context.Canceled.Error(), "interrupted")

// printError prints the error of a command. c is nil for the server without the word serve.
func printError(p *command.Program, c *command.Command, err error) {
	switch {
	case c != nil:
		fmt.Fprintf(p.Stderr, "keelson: %s: %s\n", c.Name, strings.TrimPrefix(inWords.Replace(rpctext.Plain(p.Message(err))), "keelson: "))
	case errors.Is(err, config.ErrUsage):
		fmt.Fprintln(p.Stderr, err) // as etcd prints it
	default:
		fmt.Fprintln(p.Stderr, "keelson:", err)
	}
}

func printUsageHint(p *command.Program, c *command.Command, args []string, err error) {
	if meant := suggest(c, args, err); meant != "" {
		fmt.Fprintln(p.Stderr, meant)
	}
	switch {
	case c == nil && errors.Is(err, config.ErrUsage):
		fmt.Fprintln(p.Stderr, config.UsageLine)
	case c == nil || c.Name == "help":
		fmt.Fprintln(p.Stderr, "'keelson help' lists all commands.")
	default:
		fmt.Fprintf(p.Stderr, "See 'keelson %s --help'.\n", c.Name)
	}
}
