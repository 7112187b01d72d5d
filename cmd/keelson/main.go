// Keelson is an etcd v3 server on SQL. See keelson help.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/server/config"
)

func main() {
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
	m := program{args: args, environ: os.Environ(), stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr}
	code := m.run(ctx)
	stop()
	os.Exit(code)
}

// program holds the inputs and outputs of one run, so that tests can replace them.
type program struct {
	args           []string
	environ        []string
	stdin          io.Reader
	stdout, stderr io.Writer
	keys           []age.Identity // see identities
}

// run runs the command and returns the exit code: 0 for success, 1 for a failure, 2 for wrong usage.
func (p *program) run(ctx context.Context) int {
	name, command := p.command(p.args)
	if command == nil {
		return p.serve(ctx)
	}
	return p.end(ctx, name, command(ctx, p.args[len(strings.Fields(name)):]))
}

// command returns the subcommand that args begins with, or nil.
func (p *program) command(args []string) (name string, command func(context.Context, []string) error) {
	commands := map[string]func(context.Context, []string) error{
		"version":          p.version,
		"help":             p.help,
		"completion":       p.completion,
		"get":              p.get,
		"put":              p.put,
		"del":              p.del,
		"watch":            p.watch,
		"at":               p.at,
		"check":            p.check,
		"datastore":        p.datastore,
		"datastore accept": p.datastoreAccept,
		"downgrade":        p.downgrade,
		"repair":           p.repair,
		"snapshot":         p.snapshot,
		"snapshot save":    p.snapshotSave,
		"snapshot status":  p.snapshotStatus,
		"snapshot restore": p.snapshotRestore,
		"restore":          p.restore,
		"top":              p.top,
		"size":             p.size,
		"quota":            p.quota,
		"quota set":        p.quotaSet,
		"quota list":       p.quotaList,
		"quota remove":     p.quotaRemove,
		"member":           p.member,
		"member list":      p.memberList,
		"member add":       p.memberAdd,
		"member remove":    p.memberRemove,
		"member promote":   p.memberPromote,
		"member resize":    p.memberResize,
		"member recover":   p.memberRecover,
		"member accept":    p.memberAccept,
		"store":            p.store,
		"store create":     p.storeCreate,
		"store list":       p.storeList,
		"store show":       p.storeShow,
		"store set":        p.storeSet,
		"store suspend":    p.storeSuspend,
		"store resume":     p.storeResume,
		"store restore":    p.storeRestore,
		"store recover":    p.storeRecover,
		"store accept":     p.storeAccept,
		"store delete":     p.storeDelete,
		"history":          p.history,
		"rewind":           p.rewind,
		"migrate":          p.migrate,
		"backup":           p.backup,
		"backup verify":    p.backupVerify,
		"backup accept":    p.backupAccept,
		"kine":             p.kine,
		"host":             p.host,
	}
	for n := min(2, len(args)); n > 0; n-- {
		name := strings.Join(args[:n], " ")
		if command, ok := commands[name]; ok {
			return name, command
		}
	}
	return "", nil
}

// end prints a command's error and returns the exit code. It prints nothing for flag.ErrHelp and errFindings.
func (p *program) end(ctx context.Context, name string, err error) int {
	usage := errors.As(err, new(errUsage))
	if err != nil && !errors.Is(err, flag.ErrHelp) && !errors.Is(err, errFindings) {
		fmt.Fprintf(p.stderr, "keelson: %s: %s\n", name, strings.TrimPrefix(rpctext.Plain(err.Error()), "keelson: "))
		if usage {
			p.suggest(ctx, name, err)
			fmt.Fprintf(p.stderr, "See 'keelson %s --help'.\n", name)
		}
	}
	switch {
	case usage:
		return 2
	case err == nil, errors.Is(err, flag.ErrHelp):
		return 0
	}
	return 1
}
